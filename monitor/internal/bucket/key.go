package bucket

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"os"
	"regexp"
	"slices"
	"strings"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/textfile"
)

const (
	// maxKeyFile is the maximum size of a key file, in bytes.
	maxKeyFile = 8 << 10
	// defaultRegion is the signing region used if the key file specifies none. Most stores without regions accept it.
	defaultRegion = "us-east-1"
)

// keyFile matches an access key ID, a secret, and optionally a region and a session token, which are distinguished by
// length. The ID must not contain the signature separators ',', '/' and '='.
var keyFile = regexp.MustCompile(`^\s*([!-+\-.0-<>-~]+)\s+([!-~]+)(?:\s+([\w-]{1,32}))?(?:\s+([!-~]{33,}))?\s*$`)

// key holds the credentials used to sign requests. Only temporary credentials have a session token.
type key struct{ id, secret, region, token string }

// CheckKeyFile returns an error unless file contains an access key ID, a secret, and optionally a region and a session
// token, one per line.
func CheckKeyFile(file string) error {
	_, err := readKey(file)
	return err
}

// readKey reads a key file. Its errors never quote the file's contents.
func readKey(file string) (key, error) {
	if file == "" {
		return key{}, errors.New("no access key: start the monitor with --bucket-key-file")
	}
	if info, err := os.Stat(file); err == nil && !info.Mode().IsRegular() { // Opening a pipe could block forever.
		return key{}, fmt.Errorf("key file %s must be a regular file because it is read for each request", file)
	}
	f, err := os.Open(file)
	if err != nil {
		return key{}, fmt.Errorf("read key file: %w", err)
	}
	defer f.Close()
	data, err := io.ReadAll(io.LimitReader(f, maxKeyFile+1))
	if err != nil {
		return key{}, fmt.Errorf("read key file: %w", err)
	}
	const form = "the access key ID, the secret, and optionally a region and a session token, one per line"
	if len(data) > maxKeyFile {
		return key{}, fmt.Errorf("%s exceeds %d bytes: it must contain only %s", file, maxKeyFile, form)
	}
	text, err := textfile.Decode(data)
	if err != nil {
		return key{}, fmt.Errorf("%s, %w", file, err)
	}
	lines := keyFile.FindStringSubmatch(string(text))
	if lines == nil {
		return key{}, fmt.Errorf("%s must contain %s", file, form)
	}
	return key{lines[1], lines[2], cmp.Or(lines[3], defaultRegion), lines[4]}, nil
}

// sanitize reduces text from a store to a single line of at most limit bytes, with the credentials redacted. Stores
// echo the access key ID, which is really the secret if the first two lines of the key file are swapped.
func (k key) sanitize(text string, limit int) string {
	parts := []string{k.id, k.secret, k.token}
	slices.SortFunc(parts, func(a, b string) int { return len(b) - len(a) }) // One may be a prefix of another.
	var pairs []string
	for _, part := range parts {
		if part != "" {
			pairs = append(pairs, part, "(key)")
		}
	}
	return protocol.SanitizeLine(strings.NewReplacer(pairs...).Replace(text), limit)
}
