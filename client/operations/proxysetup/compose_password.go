package proxysetup

import (
	"context"
	"os"
	"slices"
	"strings"

	"understudy.example/client/operations/host"
	"understudy.example/client/proxy"
	"understudy.example/pkg/sys/proxyunit"
)

// This file changes the password that a Compose project sends to its relay. As with the local password, a new one is added
// to the earlier ones, which only --finish revokes, because the project's containers cannot all switch at the same moment.

// relayPasswords lists the passwords of the relay's socket. The last is the latest. It is empty if the socket needs none.
type relayPasswords []string

func (r relayPasswords) latest() string {
	if len(r) == 0 {
		return ""
	}
	return r[len(r)-1]
}

func (r relayPasswords) earlier() []string { return r[:max(0, len(r)-1)] }

// with returns the passwords after adding password, or moving it to the end.
func (r relayPasswords) with(password string) relayPasswords {
	others := slices.DeleteFunc(slices.Clone(r), func(old string) bool { return old == password })
	return append(others, password)
}

// readRelayPasswords returns the installed passwords.
func (p *session) readRelayPasswords() (relayPasswords, error) {
	text, err := host.ReadOptional(p.machine.Root(), p.instance.ConfigFile(proxyunit.RelayPasswordName))
	if err != nil {
		return nil, err
	}
	latest, err := proxy.ParseRelayPassword(text)
	if err != nil || latest == "" {
		return nil, err
	}

	text, err = host.ReadOptional(p.machine.Root(), p.instance.ConfigFile(proxyunit.EarlierRelayPasswordsName))
	if err != nil {
		return nil, err
	}
	earlier, err := proxy.ParseEarlierRelayPasswords(text)
	return relayPasswords(earlier).with(latest), err
}

func (p *session) hasRelayPassword() bool {
	passwords, err := p.readRelayPasswords()
	return err == nil && len(passwords) > 0
}

// writeRelayPasswords replaces the installed passwords. The earlier ones come first, so that a password that moves to their
// file is valid throughout.
func (p *session) writeRelayPasswords(ctx context.Context, passwords relayPasswords) error {
	var earlier strings.Builder
	for _, password := range passwords.earlier() {
		earlier.WriteString(password + "\n")
	}
	if _, err := proxy.ParseEarlierRelayPasswords(earlier.String()); err != nil {
		return host.Reject("%v: revoke them first with understudy proxy --rotate %s --finish", err, p.displayName())
	}

	hasFile := host.Exists(p.machine.Root(), p.instance.ConfigFile(proxyunit.EarlierRelayPasswordsName))
	if earlier.Len() > 0 && !hasFile {
		if err := p.createEarlierRelayPasswords(); err != nil {
			return err
		}
	}
	if earlier.Len() > 0 || hasFile {
		if err := p.writeCredential(ctx, proxyunit.EarlierRelayPasswordsName, earlier.String()); err != nil {
			return err
		}
	}
	return p.writeCredential(ctx, proxyunit.RelayPasswordName, passwords.latest())
}

// createEarlierRelayPasswords creates that file empty, with the group and mode of the latest password's. If those were set
// afterwards, a killed command could leave a file that the proxy cannot read, and the proxy would fail at its next start.
func (p *session) createEarlierRelayPasswords() error {
	like, err := os.Stat(p.changes.Path(p.instance.ConfigFile(proxyunit.RelayPasswordName)))
	if err != nil {
		return err
	}

	file := p.changes.Path(p.instance.ConfigFile(proxyunit.EarlierRelayPasswordsName))
	p.changes.OnUndo(func() error { return host.RemoveFile(file) })
	return host.ReplaceFileLike(file, nil, 0o600, like)
}

// describeRelayPasswords warns of a weak password, and says how to complete a rotation.
func (p *session) describeRelayPasswords(passwords relayPasswords) {
	if n := len(passwords.latest()); n > 0 && n < proxy.MinPasswordBytes {
		p.Printf("warning: the Compose password is shorter than %d characters, and failed logins are not throttled, "+
			"so a container on the project's network could guess it", proxy.MinPasswordBytes)
	}
	if len(passwords.earlier()) > 0 {
		p.Printf("the earlier Compose password stays valid too. Once all of the project's containers have the latest, "+
			"run understudy proxy --rotate %s --finish", p.displayName())
	}
}

// awaitRelayPassword is like [session.awaitPassword] for the relay's socket.
func (p *session) awaitRelayPassword(ctx context.Context, password string, wantAccepted bool) error {
	return p.awaitPassword(ctx, p.instance.RelaySocket(), password, wantAccepted)
}

// installRelayPassword applies the installer's password flags. It reports whether the socket now needs a password but did
// not, or the reverse, which only a restart applies.
func (p *session) installRelayPassword(ctx context.Context) (needsRestart bool, err error) {
	old, err := p.readRelayPasswords()
	if err != nil && p.Compose.keepsPassword() { // Otherwise the flag repairs the files.
		return false, err
	}
	isBroken := err != nil

	// Passwords that are kept are still written, because a killed run may not have set their files' group.
	passwords := old
	switch given := p.Compose.Password; {
	case p.Compose.NoPassword:
		passwords = nil
	case slices.Contains(old.earlier(), given):
		// Configuration management may repeat the original command during a rotation. If that made the old password the
		// latest, --finish would revoke the one that the project now sends.
		p.Printf("a rotation is replacing the given Compose password, so the newer one stays the latest")
	case given != "":
		passwords = old.with(given)
	}

	if err := p.writeRelayPasswords(ctx, passwords); err != nil {
		return false, err
	}
	p.describeRelayPasswords(passwords)
	return isBroken || (len(old) == 0) != (len(passwords) == 0), nil
}

// addRelayPassword makes password the latest of the running proxy's Compose passwords.
func (p *session) addRelayPassword(ctx context.Context, password string) error {
	if !p.hasRelay() {
		return host.Reject("proxy %s has no Compose project: omit --compose-password-file", p.Name)
	}
	old, err := p.readRelayPasswords()
	if err != nil {
		return err
	}
	if len(old) == 0 {
		return host.Reject("the Compose project needs no password, so the proxy accepts any. Give the project its password first, "+
			"and then run understudy proxy --install %s --compose SERVICE --compose-password-file FILE", p.Name)
	}

	// An earlier password must become the latest before it leaves its file, because the project may still be sending it.
	if slices.Contains(old.earlier(), password) {
		if err := p.writeRelayPasswords(ctx, append(slices.Clone(old), password)); err != nil {
			return err
		}
	}

	passwords := old.with(password)
	if err := p.writeRelayPasswords(ctx, passwords); err != nil {
		return err
	}
	if err := p.awaitRelayPassword(ctx, password, true); err != nil {
		return err
	}

	p.Printf("proxy %s accepts this Compose password", p.Name)
	p.describeRelayPasswords(passwords)
	return nil
}

// revokeEarlierRelayPasswords leaves the running proxy only the latest Compose password, if it has any.
func (p *session) revokeEarlierRelayPasswords(ctx context.Context) error {
	passwords, err := p.readRelayPasswords()
	if err != nil || len(passwords.earlier()) == 0 {
		return err
	}

	if err := p.writeRelayPasswords(ctx, relayPasswords{passwords.latest()}); err != nil {
		return err
	}
	for _, password := range passwords.earlier() {
		if err := p.awaitRelayPassword(ctx, password, false); err != nil {
			return err
		}
	}
	p.Printf("revoked the earlier Compose password")
	return nil
}
