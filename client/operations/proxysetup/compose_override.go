package proxysetup

import (
	"fmt"
	"regexp"
	"slices"
	"strings"

	"understudy.example/pkg/sys/proxyunit"
)

// composeFiles lists the files that Compose looks for, in its order of preference.
var composeFiles = []string{"compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml"}

// overrideFiles is the same for overrides. Compose reads only the first that exists, whatever the main file's name.
var overrideFiles = []string{
	"compose.override.yml", "compose.override.yaml", "docker-compose.override.yml", "docker-compose.override.yaml",
}

// relayFormat is a YAML document of its own, which Compose merges with those before it in the same file. It takes the
// service, and the socket's name and directory. It always begins with a line break, so that removing it restores the
// user's bytes whether or not they end with one.
//
// It mounts the directory, because systemd replaces the socket whenever its unit restarts. Group 0 gives an otherwise
// unprivileged user access to the socket.
const relayFormat = `
--- # BEGIN understudy %[1]s
# This service relays to the host's proxy. Put other services' settings above the BEGIN line.
services:
  %[1]q:
    entrypoint: [/understudy, proxy, --relay]
    command: [/run/understudy/%[2]s]
    user: "65534:0"
    ports: !reset []
    stop_grace_period: 1m
    volumes:
      - {type: bind, source: /usr/bin/understudy, target: /understudy, read_only: true}
      - {type: bind, source: %[3]s, target: /run/understudy, read_only: true}
# END understudy %[1]s
`

// relayDocument matches a document in relayFormat up to the socket's directory, and captures the service and that directory.
var relayDocument = regexp.MustCompile(
	`(?m)^--- # BEGIN understudy (\S+)\r?\n(?:(?:[^-\n].*)?\n)*? .*(` + proxyunit.RelayRoot + `[\w.-]+)`,
)

// chooseOverride returns the name of the override that Compose reads by default, or would read if it existed.
func chooseOverride(isPresent func(name string) bool) string {
	if i := slices.IndexFunc(overrideFiles, isPresent); i >= 0 {
		return overrideFiles[i]
	}
	main := composeFiles[max(0, slices.IndexFunc(composeFiles, isPresent))]
	return strings.Replace(main, ".", ".override.", 1)
}

// withRelay returns an override's text with one document that makes service a relay to the socket in dir. An earlier
// document keeps the user's edits, such as another port.
func withRelay(text, service, dir string) string {
	for _, match := range relayDocument.FindAllStringSubmatchIndex(text, -1) {
		if text[match[2]:match[3]] == service {
			return text[:match[4]] + dir + text[match[5]:]
		}
	}
	return text + fmt.Sprintf(relayFormat, service, proxyunit.RelaySocketName, dir)
}

// relayServices returns the services that our documents in text connect to the socket in dir.
func relayServices(text, dir string) (services []string) {
	for _, match := range relayDocument.FindAllStringSubmatch(text, -1) {
		if match[2] == dir {
			services = append(services, match[1])
		}
	}
	return services
}

// hasOwnLines reports whether an override's text begins with anything but one of our documents.
func hasOwnLines(text string) bool {
	first := relayDocument.FindStringIndex(text)
	if first != nil {
		text = text[:first[0]]
	}
	return strings.TrimSpace(text) != ""
}
