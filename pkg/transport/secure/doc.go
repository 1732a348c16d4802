// Package secure encrypts the connections of a cluster with TLS 1.3, and identifies the process at the other end.
//
// All monitors and nodes have the same secret file, and derive their certificates from it. So there is nothing to
// renew or to distribute but that file. In this package a "member" is any process that has the file, which includes
// clients with the secret. All other clients are "unauthenticated": they verify the server, but the handshake proves
// nothing about them. Package access asks them to log in.
//
// [Keys] is the main type: it listens and dials for a member. [Login] dials for a client program. Read the files in
// this order:
//
//	secret.go    the secret file, and how an [Authority] is derived from each of its lines
//	config.go    how a handshake tells members from other clients, and agrees on a line
//	keys.go      [Keys], and what happens when the file changes
//	dial.go      outgoing connections, and the spare ones that keep handshakes out of a failover
//	listen.go    incoming connections
//	limiter.go   how their handshakes share the CPU
//	conn.go      an encrypted connection
//	plain.go     connections without encryption
//	login.go     the credentials of a client program
//	loginfile.go the one file that an application needs
//	source.go    files that are read again when they change
//	failures.go  errors, and their counters
package secure
