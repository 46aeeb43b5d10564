// Writes a key through bundled:etcd while it holds a lock. Requires the packages golang-go and
// golang-etcd-server-dev. On Debian 12, the import paths contain clientv3 instead of client/v3.
//
//	moonkeeper users add app --write /app/    # prints the token
//	moonkeeper certificates > ca.pem
//	TOKEN=... SSL_CERT_FILE=ca.pem GO111MODULE=off GOPATH=/usr/share/gocode go run lock.go
//
// SSL_CERT_FILE makes the whole process trust the nodes' keys. If your program makes other TLS
// connections, put the certificates in the field TLS of clientv3.Config instead.
package main

import (
	"context"
	"fmt"
	"os"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func main() {
	// Set SSL_CERT_FILE=ca.pem to trust the cluster's certificates.
	client, err := clientv3.New(clientv3.Config{
		Endpoints: []string{"https://node1:7119"}, Username: "app", Password: os.Getenv("TOKEN")})
	check(err)
	session, err := concurrency.NewSession(client)
	check(err)
	defer session.Close() // This releases the lock.

	ctx, lock := context.Background(), concurrency.NewMutex(session, "/app/lock")
	check(lock.Lock(ctx))
	result, err := client.Txn(ctx).If(lock.IsOwner()).Then(clientv3.OpPut("/app/release", "42")).Commit()
	check(err)
	fmt.Println("written:", result.Succeeded) // written: true
}
