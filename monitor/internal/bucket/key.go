package bucket

import (
	"errors"
	"fmt"
	"os"
	"strings"
)

// Key is what signs the requests.
type Key struct{ ID, Secret, Region string }

// ReadKey reads a key file: the key's id, its secret and optionally a region, each on a line.
func ReadKey(file string) (Key, error) {
	if file == "" {
		return Key{}, errors.New("it has no key: start it with -bucket-key-file")
	}
	data, err := os.ReadFile(file)
	if err != nil {
		return Key{}, fmt.Errorf("read the key: %w", err)
	}
	words := append(strings.Fields(string(data)), "us-east-1")
	if len(words) < 3 || len(words) > 4 {
		return Key{}, fmt.Errorf("%s must have the key's id, its secret and optionally a region, each on a line", file)
	}
	return Key{words[0], words[1], words[2]}, nil
}
