// Package secure encrypts the connections of a cluster, and tells each process who is at the
// other end.
//
// All processes have the same secret file. From each of its lines, each process derives the same
// certificate authority, and signs a certificate for itself. So there is nothing to renew or to
// distribute but the file. Who holds the file can sign any name: names prevent mistakes, and the
// file keeps strangers out.
//
// Processes with the secret ("members") offer the ids of their lines by ALPN, a part of the TLS
// handshake. Both ends then use a line that both have, and verify each other by it. So lines can
// be added and deleted one process at a time. All others ("strangers") get a certificate for the
// server's names, and prove nothing. Package access asks them for a password.
//
// In TLS 1.3 a client may send data before the server has refused its certificate. So a member
// first sends one byte, which the server returns when it has accepted the member. If [Keys.Dial]
// fails, nothing else was sent.
//
// A handshake takes three round trips and about a millisecond. No failover waits for one: each
// process keeps a few connections ready for those that it has talked to.
package secure
