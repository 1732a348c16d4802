package proxy

import (
	"cmp"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"

	"understudy.example/pkg/transport/addrlist"
)

// checkAccess checks who could use the addresses, and returns the name of their password file, if any.
func (s Settings) checkAccess(addresses []net.Addr) (passwordFile string, err error) {
	if err := s.checkExposure(addresses); err != nil {
		return "", err
	}
	return s.choosePasswordFile(addresses)
}

// checkExposure requires --expose-as if, and only if, other hosts can reach an address.
func (s Settings) checkExposure(addresses []net.Addr) error {
	i := slices.IndexFunc(addresses, isExposed)
	switch {
	case i < 0 && s.ExposeAs != "":
		return SettingsError("--expose-as has no effect, because only this host can connect: add --listen 0.0.0.0:PORT")
	case i < 0 || s.Unprotected:
		return nil
	case s.NoPassword:
		return settingsErrorf("--no-password would admit every host that reaches %s: use a loopback address", addresses[i])
	case s.ExposeAs == "":
		return settingsErrorf("other hosts could reach %s, without encryption: use a loopback address, "+
			"or confirm with --expose-as HOST:PORT, the address that they use", addresses[i])
	}

	parsed, _, err := addrlist.ParseAddresses([]string{s.ExposeAs})
	if err != nil || parsed[0] != s.ExposeAs {
		return settingsErrorf("invalid --expose-as %q: use HOST:PORT, such as app.example:7379", s.ExposeAs)
	}
	return nil
}

// isExposed reports whether other hosts may be able to reach address.
func isExposed(address net.Addr) bool {
	tcp, ok := address.(*net.TCPAddr)
	return ok && !tcp.IP.IsLoopback()
}

// checkInherited rejects a Unix socket that every user can connect to, which is systemd's default. Its callers would
// need no password.
func (s Settings) checkInherited(address net.Addr) error {
	if isTCP(address) {
		return nil
	}

	path := address.String()
	if !filepath.IsAbs(path) {
		return settingsErrorf("inherited socket %s has no file permissions: give it an absolute path", path)
	}
	info, err := os.Stat(path)
	if err != nil {
		return fmt.Errorf("check the inherited socket: %w", err)
	}
	if info.Mode().Perm()&0o002 != 0 && !s.NoPassword {
		return settingsErrorf("every local user can connect to %s: set SocketMode=0660, or pass --no-password", path)
	}
	return nil
}

// choosePasswordFile returns the name of the password file, or "" if callers need no password.
func (s Settings) choosePasswordFile(addresses []net.Addr) (string, error) {
	hasTCP := slices.ContainsFunc(addresses, isTCP)
	switch {
	case s.PasswordFile != "" && s.NoPassword:
		return "", SettingsError("--local-password-file and --no-password are mutually exclusive")
	case s.PasswordFile != "" && !hasTCP:
		return "", SettingsError("--local-password-file has no effect, because a Unix socket needs no password: remove it")
	case s.NoPassword || !hasTCP:
		return "", nil
	case s.LoginFile == "": // Anyone can reach an unencrypted cluster directly.
		return s.PasswordFile, nil
	case s.StateDir != "":
		return cmp.Or(s.PasswordFile, filepath.Join(s.StateDir, passwordName)), nil
	}
	return cmp.Or(s.PasswordFile, s.LoginFile+passwordSuffix), nil
}
