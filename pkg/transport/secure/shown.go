package secure

import (
	"crypto/ecdsa"
	"crypto/tls"
	"net"
	"slices"
	"sync"
)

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

// hostOf returns the host of an address, without its port.
func hostOf(a net.Addr) string {
	host, _, err := net.SplitHostPort(a.String())
	if err != nil {
		return a.String()
	}
	return host
}
