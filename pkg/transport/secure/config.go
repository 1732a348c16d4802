package secure

import (
	"crypto/ecdsa"
	"crypto/tls"
	"crypto/x509"
	"slices"
	"strings"
	"sync"
	"time"

	"understudy.example/pkg/transport/access"
)

// protocolPrefix begins the ALPN names with which a member offers its lines. The id of a line follows it.
const protocolPrefix = "understudy/"

const (
	// http1 is the preferred protocol, because the cluster's own protocols are upgrades of HTTP/1.1.
	http1 = "http/1.1"
	// http2 is for clients that do not offer http1, such as the gRPC clients of etcd.
	http2 = "h2"
)

// tlsConfigs holds the settings for handshakes that follow from one content of the files. It is never modified.
type tlsConfigs struct {
	authorities []*Authority
	dial        *tls.Config
	listen      *tls.Config
	expires     time.Time // the end of the operator's certificate; zero if there is none
}

// configure returns the settings for the lines of the secret. operatorCert may be zero.
//
// One port serves members, which must show a certificate, and browsers, which must not be asked for one: they would
// show their user a dialog. So one configuration with an optional client certificate does not work. Also, while a
// secret is being replaced, two members may have different sets of lines. The server must choose its certificate
// before it has seen the client's.
//
// So the server chooses a configuration by the protocols in the client's first message (ALPN):
//
//	offered              caller          client certificate
//	understudy/ID, ...   a member        required, and verified by the line ID
//	only h2              a gRPC client   optional and not verified; its key may belong to a user
//	anything else        another client  not requested
//
// A member offers all its lines. The server takes the last line of its own file that was offered, and the client
// answers with its certificate of that line. So lines can be added and deleted one process at a time, as long as any
// two processes have one in common.
//
// The invariant is that a peer gets a role only from a certificate that one of the authorities has signed. The offer
// alone proves nothing, because the ids are public. The one case with an unverified certificate always negotiates h2,
// which a member's connection never does. Keys.handshake relies on that.
//
// Handshakes run concurrently, and share the result without a lock. When a file changes, Keys replaces the whole
// result.
func (k *Keys) configure(authorities []*Authority, operatorCert operatorCertificate) *tlsConfigs {
	c := &tlsConfigs{authorities: authorities, dial: baseConfig(), listen: baseConfig(), expires: operatorCert.expires}
	c.dial.Time = fixedTime
	c.dial.ServerName = memberName
	c.dial.RootCAs = x509.NewCertPool()
	c.dial.VerifyConnection = verifyPeer
	var certificates []tls.Certificate
	members := map[string]*tls.Config{} // by protocol
	for _, a := range authorities {
		cert := a.memberCertificate(k.opts.Self, k.key)
		protocol := protocolPrefix + a.ID
		certificates = append(certificates, cert)
		members[protocol] = memberConfig(a, cert)
		c.dial.RootCAs.AddCert(a.cert)
		c.dial.NextProtos = append(c.dial.NextProtos, protocol)
	}
	c.dial.GetClientCertificate = func(r *tls.CertificateRequestInfo) (*tls.Certificate, error) {
		for i := range certificates {
			if r.SupportsCertificate(&certificates[i]) == nil {
				return &certificates[i], nil
			}
		}
		return nil, errNoLine
	}

	serverCerts := &serverCertificates{
		authority: authorities[0], key: k.key, hosts: k.opts.Hosts, operatorCert: operatorCert.pair,
	}
	c.listen.NextProtos = []string{http1, http2} // in order of preference
	c.listen.GetCertificate = serverCerts.get
	// Clients of etcd may log in with a certificate. Only its key counts, so its issuer is not verified.
	users := c.listen.Clone()
	users.ClientAuth = tls.RequestClientCert
	c.listen.GetConfigForClient = func(h *tls.ClientHelloInfo) (*tls.Config, error) {
		if !slices.ContainsFunc(h.SupportedProtos, isMemberProtocol) {
			if slices.Equal(h.SupportedProtos, []string{http2}) {
				return users, nil
			}
			return nil, nil // nil selects c.listen itself.
		}
		// Prefer the last line: when a secret is replaced, that one stays.
		for _, a := range slices.Backward(authorities) {
			if protocol := protocolPrefix + a.ID; slices.Contains(h.SupportedProtos, protocol) {
				return members[protocol], nil
			}
		}
		// There is no common line. Show a certificate anyway, so that the client can report the cause too.
		if s, ok := h.Conn.(*socket); ok {
			s.otherSecret = true
		}
		return members[protocolPrefix+authorities[0].ID], nil
	}
	return c
}

// isMemberProtocol reports whether an ALPN name is a member's offer of a line.
func isMemberProtocol(protocol string) bool { return strings.HasPrefix(protocol, protocolPrefix) }

// memberConfig returns the server's settings for members that use the line of a.
func memberConfig(a *Authority, cert tls.Certificate) *tls.Config {
	c := baseConfig()
	c.Time = fixedTime
	c.Certificates = []tls.Certificate{cert}
	c.ClientCAs = x509.NewCertPool()
	c.ClientCAs.AddCert(a.cert)
	c.ClientAuth = tls.RequireAndVerifyClientCert
	c.VerifyConnection = verifyPeer
	return c
}

// baseConfig returns the settings that all connections share.
func baseConfig() *tls.Config {
	return &tls.Config{
		MinVersion: tls.VersionTLS13,
		NextProtos: []string{http1},
		// With a ticket, a peer could resume its session after its line was deleted.
		SessionTicketsDisabled: true,
		// Many small records at the start of a connection would cost a system call each.
		DynamicRecordSizingDisabled: true,
	}
}

func fixedTime() time.Time { return verifiedAt }

// verifyPeer refuses a certificate whose owner has no known role.
func verifyPeer(s tls.ConnectionState) error {
	_, err := peerOf(s.PeerCertificates[0])
	return err
}

// maxServerCertificates bounds the cache of server certificates. A machine has few addresses.
const maxServerCertificates = 64

// serverCertificates supplies the certificate for unauthenticated clients. That is the operator's if there is one.
// Otherwise one is signed for each local address when a client first connects to it, because a process that listens on
// all addresses does not know them in advance.
type serverCertificates struct {
	authority    *Authority
	key          *ecdsa.PrivateKey
	hosts        []string
	operatorCert *tls.Certificate // may be nil

	mu     sync.Mutex                  // guards byHost
	byHost map[string]*tls.Certificate // by local address
}

// get returns the certificate for a handshake. It is the GetCertificate of a [tls.Config].
func (s *serverCertificates) get(h *tls.ClientHelloInfo) (*tls.Certificate, error) {
	// A client with a login file asks for this name, and trusts only the authority.
	if s.operatorCert != nil && h.ServerName != access.MemberHost {
		return s.operatorCert, nil
	}
	address := hostOf(h.Conn.LocalAddr())
	s.mu.Lock()
	defer s.mu.Unlock()
	if cert := s.byHost[address]; cert != nil {
		return cert, nil
	}
	if len(s.byHost) >= maxServerCertificates || s.byHost == nil {
		s.byHost = map[string]*tls.Certificate{}
	}
	// Loopback is always included. Through a tunnel or a container's published port, a client that connects to
	// loopback arrives at another address.
	hosts := slices.Concat([]string{"localhost", "127.0.0.1", "::1", access.MemberHost, address}, s.hosts)
	slices.Sort(hosts)
	cert := s.authority.serverCertificate(slices.Compact(hosts), s.key)
	s.byHost[address] = &cert
	return &cert, nil
}
