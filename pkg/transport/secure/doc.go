// Package secure encrypts a cluster's connections with TLS 1.3 and authenticates their peers.
//
// All monitors and nodes share a secret file and derive their certificates from it, so there is nothing else to
// distribute and nothing to renew. In this package, a "member" is any process that has the file, including clients with
// the secret. All other clients are "unauthenticated": they verify the server, but the handshake proves nothing about
// them, and package access requires them to log in.
//
// The main type is [Keys], which listens and dials for a member. [Login] dials for a client application. Read the files
// in this order:
//
//	secret.go     the secret file, and the derivation of an [Authority] from each secret
//	config.go     how a handshake identifies members and negotiates a secret
//	keys.go       [Keys], and reloading the secret
//	dial.go       outgoing connections, and the idle pool that avoids handshakes during a failover
//	listen.go     incoming connections
//	limiter.go    CPU limits for incoming handshakes
//	conn.go       TLS connections
//	plain.go      plaintext connections
//	login.go      client credentials
//	loginfile.go  the login file, which holds everything an application needs
//	source.go     reloading files when they change
//	failures.go   errors and failure counters
//
// The package may import other transport packages, pkg/kv, pkg/sys, pkg/protocol and pkg/problem.
package secure
