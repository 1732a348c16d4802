package secure

import (
	"bytes"
	"crypto/rand"
	"crypto/sha256"
	"encoding/base64"
	"fmt"
	"os"
	"strings"
)

const (
	// linePrefix begins a line, so that people and scanners recognize a secret.
	linePrefix = "understudy-secret-"
	keySize    = 32 // random bytes of a line
	checkSize  = 4  // bytes of the checksum behind them
	// maxLines bounds a secret file: one line is in use, and a second one replaces it. Each
	// line makes the handshake longer.
	maxLines = 8
	maxFile  = 64 << 10 // bytes
)

// NewLine returns a new line for a secret file, without a line end. Only such lines are
// accepted: the authority's public key is public, so a secret that a person made up could be
// guessed from it.
func NewLine() string {
	key := make([]byte, keySize)
	_, _ = rand.Read(key) // it never fails
	return linePrefix + base64.RawURLEncoding.EncodeToString(append(key, checksum(key)...))
}

func checksum(key []byte) []byte {
	sum := sha256.Sum256(key)
	return sum[:checkSize]
}

// ReadFile returns the authorities of a secret file, in the order of its lines.
func ReadFile(name string) ([]*Authority, error) {
	text, err := readSmall(name)
	if err != nil {
		return nil, err
	}
	return parse(name, text)
}

// readSmall reads a file that cannot be large.
func readSmall(name string) ([]byte, error) {
	if info, err := os.Stat(name); err == nil && info.Size() > maxFile {
		return nil, fmt.Errorf("%s has %d bytes: this is another kind of file", name, info.Size())
	}
	return os.ReadFile(name)
}

// parse returns the authorities of a secret file's lines. Its errors never show the secret.
func parse(name string, text []byte) ([]*Authority, error) {
	var all []*Authority
	seen := map[string]int{} // numbers of lines by their authority
	for i, line := range strings.Split(string(bytes.TrimSpace(text)), "\n") {
		key, err := parseLine(strings.TrimSpace(line))
		if err != nil {
			return nil, fmt.Errorf("%s, line %d: %w", name, i+1, err)
		}
		a := derive(key)
		if first := seen[a.ID]; first > 0 {
			return nil, fmt.Errorf("%s, line %d: this is line %d again: delete one of them", name, i+1, first)
		}
		if seen[a.ID] = i + 1; len(all) == maxLines {
			return nil, fmt.Errorf("%s has more than %d lines: delete old ones", name, maxLines)
		}
		all = append(all, a)
	}
	return all, nil
}

func parseLine(line string) ([]byte, error) {
	text, ok := strings.CutPrefix(line, linePrefix)
	if !ok {
		return nil, fmt.Errorf("a secret begins with %s: make one with client -new-secret", linePrefix)
	}
	both, err := base64.RawURLEncoding.DecodeString(text)
	if err != nil || len(both) != keySize+checkSize || !bytes.Equal(both[keySize:], checksum(both[:keySize])) {
		return nil, fmt.Errorf("the secret is damaged: copy the whole line again")
	}
	return both[:keySize], nil
}
