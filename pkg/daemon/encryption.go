package daemon

import (
	"errors"
	"flag"
	"net"

	"github.com/rs/zerolog"

	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/secure"
)

// Encryption are a daemon's flags for encryption.
type Encryption struct {
	SecretFile string // empty: connections are not encrypted
	// CertFile and KeyFile are a certificate of the operator's own, for clients. Empty: one of
	// the secret's.
	CertFile, KeyFile string
	// Insecure allows connections without encryption: with a secret besides the encrypted ones,
	// and without a secret also from other machines.
	Insecure bool
}

// encryptionFlags defines the flags of e.
func encryptionFlags(fs *flag.FlagSet, e *Encryption) {
	fs.StringVar(&e.SecretFile, "secret-file", "", "`file` with the cluster's secret, from client -new-secret; the same for every monitor and node. It encrypts all connections")
	fs.StringVar(&e.CertFile, "tls-cert", "", "`file` with a certificate to show to clients, and the chain to its authority (default: one that client -ca verifies)")
	fs.StringVar(&e.KeyFile, "tls-key", "", "`file` with the key of -tls-cert")
	fs.BoolVar(&e.Insecure, "insecure", false, "accept connections without encryption, also from other machines; with -secret-file, encrypted ones as well")
}

// Check returns an error if the flags contradict each other, or if other machines could reach
// the address without a secret.
func (e Encryption) Check(listen string) error {
	switch {
	case (e.CertFile == "") != (e.KeyFile == ""):
		return errors.New("-tls-cert and -tls-key belong together: give both, or none")
	case e.CertFile != "" && e.SecretFile == "":
		return errors.New("-tls-cert needs -secret-file: without a secret nothing is encrypted")
	}
	return CheckListen(listen, e.Insecure || e.SecretFile != "")
}

// Open returns the network n with encryption, and the keys for it. Without a secret the keys
// are nil. hosts are the process's host names, with or without a port.
func (e Encryption) Open(n Network, self access.Peer, hosts []string, log zerolog.Logger) (Network, *secure.Keys, error) {
	log = log.With().Str("component", "encryption").Logger()
	n.DialNew = n.Dial
	if e.SecretFile == "" {
		return n.plain(log), nil, nil
	}
	o := secure.Options{
		SecretFile: e.SecretFile, Self: self, Dial: n.Dial, Spares: true, Plain: e.Insecure, CertFile: e.CertFile, KeyFile: e.KeyFile, Log: log,
	}
	for _, host := range hosts {
		if name, _, err := net.SplitHostPort(host); err == nil {
			host = name
		}
		if !isEvery(host) {
			o.Hosts = append(o.Hosts, host)
		}
	}
	keys, err := secure.Open(o)
	if err != nil {
		return n, nil, err
	}
	log.Info().Int("lines", len(keys.Lines())).Msg("connections are encrypted")
	if e.Insecure {
		log.Warn().Msg("connections without encryption are accepted too, and may do everything: restart without -insecure when client -status shows none")
	}
	return n.secured(keys), keys, nil
}
