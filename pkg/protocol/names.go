package protocol

import (
	"strconv"
	"strings"

	"understudy.example/pkg/problem"
)

// Limits on addresses, which the registry stores. See [MaxReason] for why its strings are limited.
const (
	// maxHost is the DNS limit on the length of a host name, in bytes.
	maxHost = 253
	// MaxAddress is the maximum length of an address, in bytes, allowing 6 for the colon and port.
	MaxAddress = maxHost + 6
)

// maxName is the maximum length of a name, in bytes.
const maxName = 63

// CheckNode validates a node's name, UUID, incarnation and address.
func CheckNode(name string, u UUID, incarnation Incarnation, address string) error {
	if err := CheckName("node", name); err != nil {
		return err
	}
	if !isName(string(u)) || !isName(incarnation.Nonce) {
		return problem.Errorf(problem.BadRequest,
			"%s reports an invalid data directory UUID or incarnation: run the same release everywhere",
			name)
	}
	return CheckAddress(address)
}

// CheckName validates a name. kind is "node", "monitor", "map" or "user", and is used in the error message.
func CheckName(kind, name string) error {
	if !isName(name) {
		return problem.Errorf(problem.BadRequest,
			"%.300q is not a valid %s name: use 1 to %d letters, digits, '.', '_' or '-', and begin with a letter, a digit or '_'",
			name, kind, maxName)
	}
	return nil
}

// isName reports whether text is a valid name. Names appear as URL path segments and command-line arguments, so they
// cannot be ".." or start with "-".
func isName(text string) bool {
	return consistsOf(text, maxName, "._-") && text[0] != '.' && text[0] != '-'
}

// CheckAddress returns an error if address is not of the form host:port or is meaningful on only one machine.
func CheckAddress(address string) error {
	if consistsOf(address, MaxAddress, "._-:[]%") && strings.Contains(address, "%") {
		return problem.Errorf(problem.BadRequest,
			"%q has a zone, which names an interface of one machine: other machines cannot use it. Give the machine another address, for example fd00::1",
			address)
	}
	if !isAddress(address) {
		return problem.Errorf(problem.BadRequest,
			"%.300q is not a valid address: use host:port, with a host of up to 253 letters, digits, '.', '_' or '-', or an IPv6 address in brackets, and a port from 1 to 65535",
			address)
	}
	return nil
}

func isAddress(address string) bool {
	host, port, found := strings.CutLast(address, ":")
	if !found {
		return false
	}
	if strings.HasPrefix(host, "[") && strings.HasSuffix(host, "]") {
		host = strings.ReplaceAll(host[1:len(host)-1], ":", ".")
	}
	n, err := strconv.ParseUint(port, 10, 16)
	return err == nil && n > 0 && consistsOf(host, maxHost, "._-")
}

// consistsOf reports whether text consists of 1 to maxLen ASCII letters, digits or bytes from punctuation. It runs on
// every heartbeat, where a regular expression would be too slow.
func consistsOf(text string, maxLen int, punctuation string) bool {
	for i := range min(len(text), maxLen+1) {
		c := text[i]
		alphanumeric := (c >= '0' && c <= '9') || (c >= 'a' && c <= 'z') || (c >= 'A' && c <= 'Z')
		if !alphanumeric && strings.IndexByte(punctuation, c) < 0 {
			return false
		}
	}
	return text != "" && len(text) <= maxLen
}
