package proxy

import (
	"context"
	"errors"
	"os"
	"slices"
	"time"

	"github.com/rs/zerolog"

	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/access"
)

// ReloadInterval is how often the password file is read. A change takes effect within two intervals.
const ReloadInterval = time.Second

// passwordReloader applies changes of the password file to a running proxy. While the file is missing or invalid, the
// current passwords stay in force, so that a mistake neither locks the application out nor admits others.
//
// It polls by name, because editors and Kubernetes replace the file instead of writing to it.
type passwordReloader struct {
	file     string
	read     func(s Settings, file string) ([]string, error)
	settings Settings // decide who may own the file
	users    *access.Users
	log      zerolog.Logger

	current []string // accepted by users
	pending []string // found by the previous read
	failure string   // the error of the previous read, which is not logged again
}

func (r *passwordReloader) run(ctx context.Context) error {
	r.settings.Log = zerolog.Nop() // Every read would repeat the startup's warnings.
	for wake.Sleep(ctx, ReloadInterval) == nil {
		r.poll()
	}
	return nil
}

func (r *passwordReloader) poll() {
	passwords, err := r.load()
	isStable := slices.Equal(passwords, r.pending)
	r.pending = passwords

	if err != nil {
		if err.Error() != r.failure {
			r.log.Warn().Err(err).Str("file", r.file).Msg("failed to reload local passwords, keeping the current ones")
		}
		r.failure = err.Error()
		return
	}
	r.failure = ""

	// A partly written file can be valid, so two consecutive reads must agree.
	if isStable && !slices.Equal(passwords, r.current) {
		r.current = passwords
		r.users.SetShared(passwords)
		r.log.Info().Str("file", r.file).Int("passwords", len(passwords)).Msg("local passwords reloaded")
	}
}

func (r *passwordReloader) load() ([]string, error) {
	// A pipe can supply the password at startup, but opening it again could block forever.
	if info, err := os.Stat(r.file); err == nil && !info.Mode().IsRegular() {
		return nil, errors.New("not a regular file")
	}

	passwords, err := r.read(r.settings, r.file)
	if err == nil && len(passwords) == 0 {
		return nil, errors.New("the file is missing or empty")
	}
	return passwords, err
}
