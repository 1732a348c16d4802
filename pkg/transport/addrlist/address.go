package addrlist

import (
	"fmt"
	"net"
	"slices"
	"strconv"
	"strings"

	"understudy.example/pkg/protocol"
)

// ParseAddresses converts addresses such as "m1:8080" or "http://m1:8080/" to host:port. needsTLS reports whether one of
// them is an https URL, in which case the caller must not connect in plaintext.
func ParseAddresses(texts []string) (addresses []string, needsTLS bool, err error) {
	for _, text := range texts {
		address := strings.TrimSpace(text)
		if scheme, rest, _ := strings.Cut(address, "://"); scheme == "http" || scheme == "https" {
			address = strings.TrimSuffix(rest, "/")
			needsTLS = needsTLS || scheme == "https"
		}

		host, port, err := net.SplitHostPort(address)
		_, portErr := strconv.ParseUint(port, 10, 16)
		if err != nil || portErr != nil || host == "" || strings.Contains(host, "/") {
			return nil, false, fmt.Errorf("%q is not of the form host:port, for example 127.0.0.1:8080", text)
		}
		if err := protocol.CheckAddress(address); err != nil {
			return nil, false, err
		}
		addresses = append(addresses, address)
	}
	return addresses, needsTLS, nil
}

// Host returns the host of a host:port address, or "" if the address has another form.
func Host(address string) string {
	host, _, _ := net.SplitHostPort(address)
	return host
}

// Port returns the port of a host:port address, or "" if the address has another form.
func Port(address string) string {
	_, port, _ := net.SplitHostPort(address)
	return port
}

// Distinct returns addresses in their original order, without duplicates or empty strings.
func Distinct(addresses []string) (result []string) {
	for _, address := range addresses {
		if address != "" && !slices.Contains(result, address) {
			result = append(result, address)
		}
	}
	return result
}
