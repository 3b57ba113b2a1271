module cinnabar

// The first version whose crypto/tls gives the unhashed message to a crypto.MessageSigner.
go 1.26
