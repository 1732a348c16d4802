package user

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net/http"
	"os"
	"os/signal"
	"slices"
	"strings"
	"syscall"

	"al.essio.dev/pkg/shellescape"
	"github.com/rs/zerolog"

	"understudy.example/client/cli/framework"
	"understudy.example/client/internal/admin"
	"understudy.example/client/internal/safepath"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/secure"
	"understudy.example/pkg/transport/wire"
)

// loginWriter writes a login file. The cluster reveals a password only once, so everything that can fail is attempted
// before the user is changed: the entire file is first written under a temporary name with a dummy password.
type loginWriter struct {
	login    secure.LoginFile
	name     string
	dir      *os.Root              // stays open, so that swapping a parent cannot redirect the file
	existing fs.FileInfo           // the user's existing login file at that name, or nil
	temp     *safepath.PendingFile // nil once it must be preserved
	stdout   io.Writer             // if not nil, it receives the login and no file is written

	proxyChanged bool // the user exists, but its local password and port are new
}

// loginRequest describes the login file to write.
type loginRequest struct {
	name            string // empty if no file is wanted
	toStdout        bool   // write to standard output instead of name
	user            string
	mapName         string // empty keeps the map of an existing file
	requiresNewUser bool   // without an existing file, the password is known only if the user is created
}

// prepareLoginFile returns a writer for the user's login file, or nil if none is wanted. The caller must close it. The
// cluster is not modified.
func prepareLoginFile(ctx context.Context, s framework.Session, req loginRequest) (*loginWriter, error) {
	if req.name == "" {
		return nil, nil
	}

	status, err := s.Monitors.Cluster(ctx)
	if err != nil {
		return nil, err
	}
	login, err := admin.NewLoginFile(status, s.Login.Authority())
	if err != nil {
		return nil, err
	}
	login.User = req.user
	login.Map = req.mapName
	w := &loginWriter{login: login, name: req.name}

	if req.toStdout {
		w.stdout = s.Stdout
	} else if err := checkExistingLogin(ctx, s, w, req); err != nil {
		return nil, err
	}

	if err := w.chooseLocalProxy(ctx, s); err != nil {
		return nil, err
	}

	draft := w.login
	draft.Password, _ = access.NewPassword(draft.User)
	if _, err := secure.ParseLoginFile(draft.Text()); err != nil {
		return nil, fmt.Errorf("the login file would be invalid, so no user was changed: %w", err)
	}
	if w.stdout != nil {
		return w, nil
	}

	if err := w.createTemp(draft.Text()); err != nil {
		w.close()
		return nil, fmt.Errorf("%s cannot be written, so no user was changed: %w", w.name, err)
	}
	return w, nil
}

// checkExistingLogin inspects any existing file at the target path, which is replaced only if it is a valid login for
// the same user and cluster. Its password, map and proxy settings are copied into w, because the cluster stores none.
func checkExistingLogin(ctx context.Context, s framework.Session, w *loginWriter, req loginRequest) error {
	if _, err := os.Lstat(w.name); errors.Is(err, fs.ErrNotExist) {
		return checkUserIsNew(ctx, s, req)
	}

	reject := func(cause error) error {
		return fmt.Errorf("%s was not replaced, and no user was changed: %w; specify another file or delete this one",
			w.name, cause)
	}
	existing, info, err := framework.ReadLoginFile(w.name)
	if err != nil {
		return reject(err)
	}
	if existing.User != w.login.User {
		return reject(fmt.Errorf("it belongs to user %s", existing.User))
	}

	w.existing = info
	w.login.Password = existing.Password
	w.login.Proxy = existing.Proxy
	w.login.Map = cmp.Or(w.login.Map, existing.Map)

	err = tryLogin(ctx, s, &w.login)
	// A cluster with no users responds that it knows none yet.
	if code := problem.CodeOf(err); code == problem.Unauthenticated || code == problem.NoPrimary {
		return reject(errors.New("its password is not valid in this cluster, and may belong to another one"))
	}
	return err
}

// checkUserIsNew rejects user add for an existing user whose password is unknown.
func checkUserIsNew(ctx context.Context, s framework.Session, req loginRequest) error {
	if !req.requiresNewUser {
		return nil
	}

	users, err := s.Monitors.Users(ctx)
	if slices.ContainsFunc(users.Users, func(u wire.UserStatus) bool { return u.Name == req.user }) {
		return userExistsError(req.user, req.name)
	}
	return err
}

func userExistsError(user, file string) error {
	return problem.Errorf(problem.StaleVersion, "user %[1]s already exists, and its password cannot be shown again: "+
		"update its login file with understudy user refresh-login FILE, "+
		"or use understudy user rotate %[1]s --write-login %[2]s", user, shellescape.Quote(file))
}

// tryLogin verifies the credentials in f with a request that any user may send.
func tryLogin(ctx context.Context, s framework.Session, f *secure.LoginFile) error {
	login, err := s.NewLogin(secure.Credentials{Login: f}, zerolog.Nop())
	if err != nil {
		return err
	}

	monitors := admin.New(admin.Options{
		Monitors: s.Addresses, Timeout: s.Timeout,
		Dial: login.Dial, Authorization: login.Authorization, Notify: s.Notify,
	})
	defer monitors.Close()

	_, err = monitors.Do(ctx, admin.Request{Method: http.MethodGet, Path: wire.PathClock})
	return err
}

// createTemp writes text to a new private file in the target directory. A replacement inherits the old file's owner and
// group so that the application can still read it, and also its mode unless that grants access to all users.
func (w *loginWriter) createTemp(text []byte) (err error) {
	var base string
	if w.dir, base, err = safepath.OpenParent(w.name); err != nil {
		return err
	}
	if w.temp, err = safepath.NewPendingFile(w.dir, base); err != nil {
		return err
	}
	if w.existing == nil {
		return w.overwrite(text)
	}

	if current, err := w.dir.Lstat(base); err != nil || !os.SameFile(current, w.existing) {
		return cmp.Or(err, errors.New("it was just replaced"))
	}
	if err := w.temp.CopyOwner(w.existing); err != nil {
		return err
	}
	if mode := w.existing.Mode().Perm(); mode&0o007 == 0 {
		if err := w.temp.Chmod(mode); err != nil {
			return err
		}
	}
	return w.overwrite(text)
}

// overwrite overwrites the file's contents with text, which must be the same length as in any earlier call.
func (w *loginWriter) overwrite(text []byte) error {
	if _, err := w.temp.WriteAt(text, 0); err != nil {
		return err
	}
	return w.temp.Sync()
}

var errPasswordLost = errors.New("the password could not be stored")

// finish writes the password and moves the file into place. An empty password keeps the existing one.
func (w *loginWriter) finish(password string) error {
	w.login.Password = cmp.Or(password, w.login.Password)
	if w.login.Password == "" {
		return userExistsError(w.login.User, w.name)
	}
	if w.stdout != nil {
		// A broken pipe must not kill the process before it can roll back.
		sigpipe := make(chan os.Signal, 1)
		signal.Notify(sigpipe, syscall.SIGPIPE)
		defer signal.Stop(sigpipe)

		if _, err := w.stdout.Write(w.login.Text()); err != nil {
			return fmt.Errorf("%w: %w", errPasswordLost, err)
		}
		return nil
	}

	if err := w.overwrite(w.login.Text()); err != nil {
		return fmt.Errorf("%w: %w", errPasswordLost, err)
	}
	err := w.publish()
	if err == nil || errors.Is(err, safepath.ErrNotDurable) {
		return err
	}

	// The temporary file has the only copy of the password.
	kept := w.temp
	w.temp = nil
	_ = kept.Close() // It is synced, and publish may have closed it.
	return fmt.Errorf("%s was changed, and its login is in %s: %w", w.login.User, kept.Name(), err)
}

// publish moves the temporary file into place. If the name was free, it fails if that was taken concurrently, unless the
// file system lacks the hard links that this needs.
func (w *loginWriter) publish() error {
	if w.existing == nil {
		err := w.temp.Create()
		if _, isLinkError := errors.AsType[*os.LinkError](err); !isLinkError || errors.Is(err, fs.ErrExist) {
			return err
		}
	}
	return w.temp.Replace()
}

// close removes the temporary file unless it contains the new password. w may be nil.
func (w *loginWriter) close() {
	if w == nil || w.dir == nil {
		return
	}
	defer w.dir.Close()

	if w.temp != nil {
		_ = w.temp.Cleanup() // The caller reports the original error, which matters more.
	}
}

// describeLoginFile reports what was written and the file's limitations.
func describeLoginFile(s framework.Session, w *loginWriter, isRotation bool) {
	f := &w.login
	name := w.name
	if w.stdout != nil {
		name = "the login file"
	}
	s.Notify(fmt.Sprintf("wrote %s, with the addresses %s", name, strings.Join(f.Addresses(), ", ")))

	switch {
	case f.Map != "":
		s.Notify("with this file, the CLI and the Go library use map " + f.Map)
	case isRotation && w.existing == nil:
		s.Notify(`this file selects no map: if the previous one has a line map="NAME", copy it`)
	}

	if w.proxyChanged {
		s.Notify("found no local password and port to keep, so new proxies will get another REDIS_URL than existing ones: " +
			"to avoid that, put the previous values in this file's #local-proxy line")
	}

	if len(f.Nodes) < 2 {
		s.Notify("the cluster has fewer than two nodes: after they join, run understudy user refresh-login FILE")
	} else if curl := f.CurlAddresses(); len(curl) == 1 {
		s.Notify("curl will use only " + curl[0] + ": fallback requires IP addresses that share a port")
	}
}
