package backup

import (
	"cmp"
	"errors"
	"os"

	"github.com/spf13/pflag"

	"understudy.example/client/cli/framework"
	"understudy.example/client/internal/archive"
)

// envKeyFile supplies the default for --key-file, because the daily service is configured with variables.
const envKeyFile = "UNDERSTUDY_BACKUP_KEY_FILE"

// noKey takes the place of a key file to choose unencrypted backups.
const noKey = "none"

// keyFlag is --key-file, which save, verify and restore share.
type keyFlag struct {
	keyFile string
	keys    archive.Keys // set by readKeys
}

func (k *keyFlag) registerKeyFile(f *pflag.FlagSet, verb string) {
	f.StringVar(&k.keyFile, "key-file", "", verb+" with the age key in `FILE`, or "+noKey)
}

// checkKeyFile rejects an empty flag, with which a script's unset variable would turn encryption off.
func (k *keyFlag) checkKeyFile(line framework.CommandLine) error {
	if line.Changed["key-file"] && k.keyFile == "" {
		return errors.New("--key-file is empty: specify a file from age-keygen, or omit the flag")
	}
	return nil
}

// readKeys reads the key file, if the flag or the variable names one.
func (k *keyFlag) readKeys(s framework.Session) (err error) {
	switch path := cmp.Or(k.keyFile, s.Env(envKeyFile)); path {
	case "":
	case noKey:
		// The file may be a key that has encrypted the backups so far.
		if info, err := os.Stat(path); err == nil && !info.IsDir() {
			return framework.UsageError(`the key file "none" turns encryption off, but a file has that name: ` +
				"specify ./none to use it, or rename it")
		}
		k.keys = archive.Unencrypted()
	default:
		k.keys, err = archive.ReadKeys(path)
	}
	return err
}
