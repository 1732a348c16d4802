package archive

import (
	"errors"
	"fmt"
	"strings"

	"filippo.io/age"

	"understudy.example/client/internal/safepath"
	"understudy.example/pkg/sys/textfile"
)

// Keys holds the keys of a file in the format of age (https://age-encryption.org/v1). The first one encrypts, and any
// private one decrypts. The zero value has no keys, and means that backups are not encrypted.
type Keys struct {
	recipient  age.Recipient
	identities []age.Identity
	// isUploadOnly is set if the first key is a public one.
	isUploadOnly bool
	// isDeclined is set by [Unencrypted].
	isDeclined bool
}

// ReadKeys reads a file with one private or public key on each line. It skips blank lines and those that begin with #.
// Errors never quote a key.
func ReadKeys(path string) (Keys, error) {
	if strings.Contains(strings.ToUpper(path), "AGE-SECRET-KEY-") {
		return Keys{}, errors.New("the key file's name is a private key: put the key in a file, and specify its path")
	}
	data, err := safepath.ReadFile(path)
	if err != nil {
		return Keys{}, fmt.Errorf("read the key file: %w", err)
	}

	// An invalid byte in a comment must not end the backups.
	text, encodingErr := textfile.Decode(data)

	var keys Keys
	for i, line := range strings.Split(string(text), "\n") {
		line = strings.TrimSpace(line)
		if line == "" || strings.HasPrefix(line, "#") {
			continue
		}
		switch {
		case keys.add(line):
		case encodingErr != nil:
			return Keys{}, fmt.Errorf("%s, %w", path, encodingErr)
		default:
			return Keys{}, fmt.Errorf("line %d of %s is not a key: use the file as age-keygen wrote it, without a passphrase", i+1, path)
		}
	}
	if !keys.isSet() {
		return Keys{}, fmt.Errorf("%s contains no key: create the file with age-keygen", path)
	}
	return keys, nil
}

// add appends a key, and reports whether it is valid. It discards the library's errors, which may quote parts of it.
func (k *Keys) add(text string) bool {
	var recipient age.Recipient
	var identity age.Identity
	if key, err := age.ParseX25519Identity(text); err == nil {
		recipient, identity = key.Recipient(), key
	} else if key, err := age.ParseHybridIdentity(text); err == nil {
		recipient, identity = key.Recipient(), key
	} else if public, err := age.ParseRecipients(strings.NewReader(text)); err == nil { //nolint:staticcheck // for X25519
		recipient = public[0]
	} else {
		return false
	}

	if !k.isSet() {
		k.recipient, k.isUploadOnly = recipient, identity == nil
	}
	if identity != nil {
		k.identities = append(k.identities, identity)
	}
	return true
}

func (k Keys) isSet() bool { return k.recipient != nil }

// CheckSave returns an error if the keys cannot serve a backup to the named file or archive that retains keep backups.
func (k Keys) CheckSave(dest string, keep int) error {
	switch {
	case k.isUploadOnly && keep > 0:
		return errors.New("the key file begins with a public key, which can neither verify nor prune backups: " +
			"use the private key, or pass --keep 0")
	case !k.isSet() && strings.HasSuffix(dest, encryptedSuffix) && !IsArchive(dest):
		return fmt.Errorf("%s is named as encrypted, but no key is set: add --key-file FILE, or use another name", dest)
	case k.isMissing() && dest != "-" && isEncryptedFile(dest):
		return fmt.Errorf("%s is encrypted, but no key is set: %s", dest, keyRemedy)
	}
	return nil
}
