// Package migrate checks whether a Redis workload fits Understudy, and copies data between servers that speak the Redis
// protocol, and RDB files. Start with [Check], [Copy] and [Export].
//
// It uses the ordinary commands of Redis 5, a page at a time. DUMP and RESTORE would need each value in memory.
//
// The package may import server and the packages below it.
package migrate

import (
	"cmp"
	"errors"
	"net"
	"net/url"
	"strconv"
	"strings"
)

// Endpoint is a parsed Redis URL.
type Endpoint struct {
	// PasswordVariable is the environment variable to suggest if the server requires a password.
	PasswordVariable string

	network, address string
	usesTLS          bool
	skipsVerify      bool
	user, password   string
	database         int
	hasDatabase      bool // otherwise, the URL refers to all databases
}

// errInvalidURL quotes nothing, because any part of a malformed URL may belong to the password.
var errInvalidURL = errors.New("invalid Redis URL: use redis://[USER:PASSWORD@]HOST[:PORT][/N], " +
	"rediss:// for TLS (its only option is ?ssl_cert_reqs=none), or unix:///PATH[?db=N], and percent-encode the password")

// ParseURL parses a URL with the scheme redis, rediss or unix.
func ParseURL(text string) (Endpoint, error) {
	u, err := url.Parse(text)
	if err != nil || strings.Contains(text, "#") {
		return Endpoint{}, errInvalidURL
	}

	e := Endpoint{user: u.User.Username(), usesTLS: u.Scheme == "rediss"}
	e.password, _ = u.User.Password()
	e.skipsVerify = e.usesTLS && u.RawQuery == "ssl_cert_reqs=none" // as in redis-py

	var database string
	switch {
	case u.Scheme == "unix" && u.Host == "" && u.Path != "":
		e.network, e.address = "unix", u.Path
		database = strings.TrimPrefix(u.RawQuery, "db=")
	case (u.Scheme == "redis" || e.usesTLS) && u.Hostname() != "" && (u.RawQuery == "" || e.skipsVerify):
		e.network, e.address = "tcp", net.JoinHostPort(u.Hostname(), cmp.Or(u.Port(), "6379"))
		database = strings.TrimPrefix(u.Path, "/")
	default:
		return Endpoint{}, errInvalidURL
	}

	if database != "" {
		e.hasDatabase = true
		if e.database, err = strconv.Atoi(database); err != nil || e.database < 0 {
			return Endpoint{}, errInvalidURL
		}
	}
	return e, nil
}

// String returns the address, without credentials.
func (e Endpoint) String() string { return e.address }

// HasDatabase reports whether the URL selects one database.
func (e Endpoint) HasDatabase() bool { return e.hasDatabase }

// SkipsVerify reports whether the URL disables the verification of the server's certificate.
func (e Endpoint) SkipsVerify() bool { return e.skipsVerify }

// HasPassword reports whether the URL contains a password.
func (e Endpoint) HasPassword() bool { return e.password != "" }

// WithPassword returns e with another password.
func (e Endpoint) WithPassword(password string) Endpoint {
	e.password = password
	return e
}

// authCommand returns nil if there are no credentials. As in redis-cli, a lone word before the @ is a password.
func (e Endpoint) authCommand() command {
	switch {
	case e.user == "" && e.password == "":
		return nil
	case e.password == "":
		return command{"AUTH", e.user}
	case e.user == "" || e.user == "default": // Redis 5 has no users.
		return command{"AUTH", e.password}
	}
	return command{"AUTH", e.user, e.password}
}
