// A client of Cinnabar's store: it writes to a voter with mutual TLS, and reads and watches on the local socket.
//
// The stubs are generated. With protoc, protoc-gen-go and protoc-gen-go-grpc, run in this directory:
//
//	go mod init cinnabar && go generate main.go && go mod tidy && go build -o example
package main

//go:generate protoc -I ../../kv/api/proto --go_out=module=cinnabar:. --go-grpc_out=module=cinnabar:. kv.proto

import (
	"context"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"log"
	"os"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/local"
	"google.golang.org/grpc/status"

	kv "cinnabar/kv/v1"
)

const usage = `usage: example put HOST:PORT KEY VALUE    needs CINNABAR_CA, CINNABAR_CERT and CINNABAR_KEY
       example get SOCKET KEY
       example watch SOCKET PREFIX`

const deadline = 10 * time.Second

func main() {
	log.SetFlags(0)
	err := errors.New(usage)
	switch args := os.Args[1:]; {
	case len(args) == 4 && args[0] == "put":
		err = put(voter(args[1]), []byte(args[2]), []byte(args[3]))
	case len(args) == 3 && args[0] == "get":
		err = get(socket(args[1]), []byte(args[2]))
	case len(args) == 3 && args[0] == "watch":
		err = watch(socket(args[1]), []byte(args[2]))
	}
	if err != nil {
		log.Fatal(err)
	}
}

// must ends the program if it cannot start.
func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

// voter connects with the service's certificate. The voter's certificate names its host, so TLS needs no override.
func voter(address string) kv.KvClient {
	own := must(tls.LoadX509KeyPair(os.Getenv("CINNABAR_CERT"), os.Getenv("CINNABAR_KEY")))
	roots := x509.NewCertPool()
	if !roots.AppendCertsFromPEM(must(os.ReadFile(os.Getenv("CINNABAR_CA")))) {
		log.Fatal("CINNABAR_CA: the file has no certificate")
	}
	mutual := credentials.NewTLS(&tls.Config{RootCAs: roots, Certificates: []tls.Certificate{own}})
	return kv.NewKvClient(must(grpc.Dial(address, grpc.WithTransportCredentials(mutual))))
}

// socket connects to the node on this machine, which learns the caller's user from the kernel.
func socket(path string) kv.KvClient {
	return kv.NewKvClient(must(grpc.Dial("unix:"+path, grpc.WithTransportCredentials(local.NewCredentials()))))
}

// put stores a value. A retry has the same id and sequence, so the store applies the write only once. A program that
// writes more keeps its id, counts Sequence up, and sets AnsweredBelow.
func put(client kv.KvClient, key, value []byte) error {
	id := make([]byte, 16)
	must(rand.Read(id))
	request := &kv.WriteRequest{ClientId: id, Sequence: 1, Ops: []*kv.Op{{Kind: kv.Op_KIND_PUT, Key: key, Value: value}}}
	ctx, cancel := context.WithTimeout(context.Background(), deadline)
	defer cancel()
	for end := time.Now().Add(deadline / 2); ; time.Sleep(time.Second) {
		response, err := client.Write(ctx, request)
		if err == nil {
			fmt.Println("index", response.Index)
			return nil
		}
		if status.Code(err) != codes.Unavailable || time.Now().After(end) {
			return err
		}
	}
}

func get(client kv.KvClient, key []byte) error {
	ctx, cancel := context.WithTimeout(context.Background(), deadline)
	defer cancel()
	response, err := client.Get(ctx, &kv.GetRequest{Key: key})
	if err != nil {
		return err
	}
	if !response.Found {
		return fmt.Errorf("%s: not found", key)
	}
	fmt.Printf("%s\n", response.Value)
	return nil
}

// watch prints the changes from now on. After a lost connection it resumes behind the last complete entry.
func watch(client kv.KvClient, prefix []byte) error {
	request := &kv.WatchRequest{Prefix: prefix, FromNow: true}
	for ; ; time.Sleep(time.Second) {
		err := follow(client, request)
		// A node that stops ends its streams without an error.
		if err != io.EOF && status.Code(err) != codes.Unavailable {
			return err
		}
		log.Println("connecting again:", err)
	}
}

// follow reads one stream, and keeps its position in the request.
func follow(client kv.KvClient, request *kv.WatchRequest) error {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	stream, err := client.Watch(ctx, request)
	if err != nil {
		return err
	}
	var events []*kv.Event
	for {
		response, err := stream.Recv()
		if err != nil {
			return err
		}
		var index uint64
		switch message := response.Message.(type) {
		case *kv.WatchResponse_Resync:
			return fmt.Errorf("changes were missed; read the records again: %s", message.Resync.Reason)
		case *kv.WatchResponse_Progress:
			index = message.Progress.AppliedIndex
		case *kv.WatchResponse_Changes:
			// A publish may take several messages, which count only together.
			if events = append(events, message.Changes.Events...); message.Changes.More {
				continue
			}
			for _, event := range events {
				fmt.Printf("%s %s %s\n", event.Kind, event.Key, event.Value)
			}
			events, index = nil, message.Changes.Index
		default:
			continue
		}
		if request.FromNow {
			log.Println("watching after index", index)
		}
		request.FromNow, request.AfterIndex, request.Origin = false, index, response.Origin
	}
}
