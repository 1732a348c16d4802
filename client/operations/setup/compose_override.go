package setup

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"regexp"
	"slices"
	"strings"

	"understudy.example/client/internal/safepath"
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

// editFile changes a user's file in place, so that it keeps its owner, mode and ACL. It creates a missing file.
func (c *changes) editFile(name string, edit func(text string) string) error {
	file := c.path(name)
	f, err := safepath.OpenFile(file, os.O_RDWR, 0)
	if errors.Is(err, fs.ErrNotExist) {
		return c.writeFile(name, edit(""), 0o644)
	}
	if err != nil {
		return err
	}
	c.open = append(c.open, f)

	text, err := safepath.ReadAll(f)
	if err != nil {
		return err
	}
	before, after := string(text), edit(string(text))
	if before == after {
		return nil
	}

	c.files = append(c.files, func() error { return rewrite(f, after, before) })
	return rewrite(f, before, after)
}

// rewrite changes the contents of f. It skips the common prefix, so that a crash during an append cannot corrupt that.
func rewrite(f *os.File, before, after string) error {
	same := 0
	for same < min(len(before), len(after)) && before[same] == after[same] {
		same++
	}

	if _, err := f.WriteAt([]byte(after[same:]), int64(same)); err != nil {
		return err
	}
	return errors.Join(f.Truncate(int64(len(after))), f.Sync())
}
