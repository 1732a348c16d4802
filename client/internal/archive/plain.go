package archive

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"slices"

	"understudy.example/client/internal/safepath"
)

// This file decides where a run without a key may store a plain backup. The key may merely have been forgotten, for
// example on a replaced machine or in a root shell.

const keyRemedy = "name a file from age-keygen with --key-file or UNDERSTUDY_BACKUP_KEY_FILE, " +
	`or set either to "none" to store the backup unencrypted`

// Unencrypted returns the explicit choice of no key, with which a plain backup may be stored anywhere.
func Unencrypted() Keys { return Keys{isDeclined: true} }

// isMissing reports whether there is neither a key nor the choice of none.
func (k Keys) isMissing() bool { return !k.isSet() && !k.isDeclined }

// checkPlain returns an error if the plain backup added might follow an encrypted one, or be the first in a bucket.
func (a *Archive) checkPlain(ctx context.Context, added entry) error {
	_, isBucket := a.storage.(*bucket)

	entries, err := a.list(ctx)
	if errors.Is(err, fs.ErrPermission) {
		return fmt.Errorf("%w; no key is set, and earlier backups may be encrypted, so with an upload-only access key, %s",
			err, keyRemedy)
	}
	if err != nil {
		return err
	}
	if isBucket && len(entries) == 0 {
		return fmt.Errorf("%s has no backups yet, and no key is set: %s", a.storage.location(""), keyRemedy)
	}

	// A plain file from a wrong clock would otherwise stay the latest, and turn this check off.
	entries = slices.DeleteFunc(entries, func(e entry) bool {
		return e.kind == temporary || (!e.isEncrypted() && e.isFuture(added.time))
	})
	// Clusters that share a location each have their own choice. A new one, as after a total loss, inherits the latest.
	isForeign := func(e entry) bool { return e.cluster != added.cluster }
	if own := slices.DeleteFunc(slices.Clone(entries), isForeign); len(own) > 0 {
		entries = own
	}

	if n := len(entries); n > 0 && entries[n-1].isEncrypted() {
		return fmt.Errorf("the latest backup in %s is encrypted, but no key is set: %s", a.storage.location(""), keyRemedy)
	}
	return nil
}

// isEncryptedFile reports whether name is a readable regular file in the format of age.
func isEncryptedFile(name string) bool {
	if info, err := os.Lstat(name); err != nil || !info.Mode().IsRegular() {
		return false
	}
	f, err := safepath.Open(name)
	if err != nil {
		return false
	}
	defer f.Close()

	head := make([]byte, len(ageMagic))
	_, err = io.ReadFull(f, head)
	return err == nil && string(head) == ageMagic
}
