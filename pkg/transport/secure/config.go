package secure

import (
	"crypto/ecdsa"
	"crypto/tls"
	"crypto/x509"
	"slices"
	"strings"
	"sync"
	"time"
)

// protocolPrefix begins the names by which members offer their lines.
const protocolPrefix = "understudy/"

const (
	// http1 is the protocol that most connections speak. An upgrade needs it.
	http1 = "http/1.1"
	// http2 is for strangers who offer nothing else, as clients of etcd do.
	http2 = "h2"
)

// configs are the settings of handshakes. They follow from the files, and are never modified.
type configs struct {
	authorities []*Authority
	dial        *tls.Config
	listen      *tls.Config
}

// configure returns the settings for the lines of the secret, and a certificate for strangers,
// which may be nil.
func (k *Keys) configure(authorities []*Authority, own *tls.Certificate) *configs {
	c := &configs{authorities: authorities, dial: base(), listen: base()}
	c.dial.Time, c.dial.ServerName, c.dial.RootCAs, c.dial.VerifyConnection = fixedTime, memberName, x509.NewCertPool(), verifyPeer
	var certificates []tls.Certificate
	members := map[string]*tls.Config{} // by protocol
	for _, a := range authorities {
		cert, protocol := a.forMembers(k.opts.Self, k.key), protocolPrefix+a.ID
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
	shown := &shownCertificates{authority: authorities[0], key: k.key, hosts: k.opts.Hosts, own: own}
	c.listen.NextProtos = []string{http1, http2} // in order of preference
	c.listen.GetCertificate = shown.get
	// Clients of etcd may log in with a certificate. Others are not asked for one: a browser would
	// show its user a question.
	users := c.listen.Clone()
	users.ClientAuth = tls.RequestClientCert // of which the key counts alone
	c.listen.GetConfigForClient = func(h *tls.ClientHelloInfo) (*tls.Config, error) {
		if !slices.ContainsFunc(h.SupportedProtos, func(p string) bool { return strings.HasPrefix(p, protocolPrefix) }) {
			if slices.Equal(h.SupportedProtos, []string{http2}) {
				return users, nil
			}
			return nil, nil // a stranger
		}
		for _, a := range slices.Backward(authorities) { // the last line is the one that will stay
			if protocol := protocolPrefix + a.ID; slices.Contains(h.SupportedProtos, protocol) {
				return members[protocol], nil
			}
		}
		if s, ok := h.Conn.(*socket); ok {
			s.foreign = true
		}
		return members[protocolPrefix+authorities[0].ID], nil // the other side then sees what is wrong
	}
	return c
}

// memberConfig is for connections from members that use this line.
func memberConfig(a *Authority, cert tls.Certificate) *tls.Config {
	c := base()
	c.Time, c.Certificates, c.ClientCAs = fixedTime, []tls.Certificate{cert}, x509.NewCertPool()
	c.ClientCAs.AddCert(a.cert)
	c.ClientAuth, c.VerifyConnection = tls.RequireAndVerifyClientCert, verifyPeer
	return c
}

func base() *tls.Config {
	return &tls.Config{
		MinVersion: tls.VersionTLS13, NextProtos: []string{http1},
		// A ticket would outlive a deleted line.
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

// maxShown bounds the certificates that are kept. A machine has few addresses.
const maxShown = 64

// shownCertificates are the certificates for strangers: the operator's own, or one for each
// address of this machine.
type shownCertificates struct {
	authority *Authority
	key       *ecdsa.PrivateKey
	hosts     []string
	own       *tls.Certificate // nil: none

	mu     sync.Mutex // guards byHost
	byHost map[string]*tls.Certificate
}

// get is for [tls.Config].GetCertificate.
func (s *shownCertificates) get(h *tls.ClientHelloInfo) (*tls.Certificate, error) {
	if s.own != nil {
		return s.own, nil
	}
	address := hostOf(h.Conn.LocalAddr())
	s.mu.Lock()
	defer s.mu.Unlock()
	if cert := s.byHost[address]; cert != nil {
		return cert, nil
	}
	if len(s.byHost) >= maxShown || s.byHost == nil {
		s.byHost = map[string]*tls.Certificate{}
	}
	// Through a container's published port or a tunnel, a client of loopback arrives at another address.
	hosts := slices.Concat([]string{"localhost", "127.0.0.1", "::1", address}, s.hosts)
	slices.Sort(hosts)
	cert := s.authority.forStrangers(slices.Compact(hosts), s.key)
	s.byHost[address] = &cert
	return &cert, nil
}
