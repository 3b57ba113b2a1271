// An HTTPS server for every name that the machine's edge node serves.
package main

import (
	"crypto/tls"
	"flag"
	"fmt"
	"log"
	"net/http"
	"time"

	"cinnabar"
)

func main() {
	socket := flag.String("socket", "/run/cinnabar/edge.sock", "the edge node's socket")
	listen := flag.String("listen", ":443", "the address for visitors")
	timeout := flag.Duration("timeout", 10*time.Second, "the longest wait for the edge node")
	flag.Parse()

	edge := cinnabar.New(*socket, cinnabar.Options{Timeout: *timeout})
	server := &http.Server{
		Addr:              *listen,
		TLSConfig:         edge.Configure(&tls.Config{NextProtos: []string{"h2", "http/1.1", cinnabar.ACME}}),
		ReadHeaderTimeout: 30 * time.Second,
		IdleTimeout:       2 * time.Minute,
		Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			fmt.Fprintln(w, "hello from", r.TLS.ServerName)
		}),
	}
	log.Fatal(server.ListenAndServeTLS("", ""))
}
