package setup

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"io/fs"
	"maps"
	"net/url"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"understudy.example/client/internal/admin"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/secure"
)

// These must match deploy/package/proxy.service.
const (
	kindProxy      = "proxy@"
	proxyGroup     = "understudy-proxy"
	proxyConfigDir = "/etc/understudy-proxy/"
	proxyStateDir  = "/var/lib/understudy-proxy/"
	keyProxyFlags  = "PROXY_FLAGS"
)

// proxyTimeout limits each of the waits for the cluster and for the proxy.
const proxyTimeout = 30 * time.Second

// ProxyOptions configures [InstallProxy].
type ProxyOptions struct {
	Login *secure.LoginFile
	// Listen lists IP:PORT or localhost:PORT. If it is empty, an existing service keeps its addresses, and a new one uses
	// the login file's port.
	Listen []string
	// Flags holds the proxy's flags by name. An empty value removes one. An existing service keeps its other flags.
	Flags map[string]string
	// Memory is the value of --memory in bytes, or 0 if it is not in Flags.
	Memory int64
	// CheckFlags verifies that a proxy would start with args, which include the flags that the service keeps, and with
	// sockets at the given addresses.
	CheckFlags func(args, addresses []string) error
	// CheckLogin verifies that Login can read a map. An empty name means the default map.
	CheckLogin func(ctx context.Context, mapName string) error
}

// proxySession holds the state of [InstallProxy].
type proxySession struct {
	*session
	ProxyOptions
	instance  string
	installed *secure.LoginFile // the instance's current login, or nil
	env       settings          // the planned proxy.env
	addresses []string          // the planned sockets, or nil to keep the current ones
}

// InstallProxy installs a login file, starts its proxy service and waits until that serves. It returns the Redis URL. A
// running service is restarted only if its settings change.
func InstallProxy(ctx context.Context, m Machine, o ProxyOptions, out io.Writer) (redisURL string, err error) {
	if !hasSystemd(m) {
		return "", reject("systemd is not running on this machine: have your supervisor run this command without --install")
	}
	s, err := lockMachine(m, kindProxy, out)
	if err != nil {
		return "", err
	}
	defer s.close()

	p := &proxySession{session: s, ProxyOptions: o}
	if err := p.plan(ctx); err != nil {
		return "", err
	}

	if err = p.start(ctx); err == nil {
		redisURL, err = p.awaitURL(ctx)
	}
	if err != nil {
		return "", p.changes.undo(ctx, err)
	}
	return redisURL, nil
}

func (p *proxySession) service() string { return unitName(kindProxy + p.instance) }

func (p *proxySession) socket() string { return "understudy-" + kindProxy + p.instance + ".socket" }

func (p *proxySession) configFile(name string) string {
	return proxyConfigDir + p.instance + "/" + name
}

func (p *proxySession) flag(name string) string {
	value, _ := cutFlag(strings.Fields(p.env.get(keyProxyFlags)), name)
	return value
}

// hasNewMap reports whether the login's map changes, which is the only part of that file that a proxy does not reread.
func (p *proxySession) hasNewMap() bool { return p.installed == nil || p.installed.Map != p.Login.Map }

// plan chooses the instance, its flags and its addresses, and runs the preflight checks.
func (p *proxySession) plan(ctx context.Context) error {
	if err := p.chooseInstance(); err != nil {
		return err
	}

	text, err := os.ReadFile(p.changes.path(p.configFile("proxy.env")))
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	p.env = settings{text: string(text)}
	oldHealth := p.flag("health-listen")
	p.env = withProxyFlags(p.env, p.Flags)

	current, wanted, err := p.planAddresses(ctx)
	if err != nil {
		return err
	}

	// The check cannot see flags in an operator's drop-in, so it must not block a rotated login, which needs no restart.
	if p.env.text != string(text) || p.addresses != nil || p.hasNewMap() {
		if err := p.CheckFlags(splitArgs(p.env.get(keyProxyFlags)), wanted); err != nil {
			return fmt.Errorf("nothing was installed, because the proxy would not start: %w", err)
		}
	}

	// The instance releases its own addresses when it restarts.
	var held []string
	if p.changes.isActive(ctx, p.socket()) {
		held = current
	}
	if err := p.checkSockets(ctx, wanted, held); err != nil {
		return err
	}
	if err := p.checkHealthAddress(ctx, oldHealth, held); err != nil {
		return err
	}

	// A running proxy would pass its health check with the previous login, so try the new one here.
	ctx, cancel := context.WithTimeout(ctx, proxyTimeout)
	defer cancel()
	if err := p.CheckLogin(ctx, cmp.Or(p.flag("map"), p.Login.Map)); err != nil {
		return fmt.Errorf("nothing was installed, because a read with this login failed: %w", err)
	}
	return nil
}

// chooseInstance finds the instance that has this login, which an operator may have named freely, or names a new one.
func (p *proxySession) chooseInstance() error {
	p.instance = instanceName(p.Login.User)
	names := []string{p.instance}
	entries, _ := os.ReadDir(p.changes.path(proxyConfigDir)) // It is missing before the first installation.
	for _, entry := range entries {
		names = append(names, entry.Name())
	}

	var conflict error
	for _, name := range names {
		login, err := secure.ReadLoginFile(p.changes.path(proxyConfigDir + name + "/login"))
		switch {
		case err != nil:
		case login.User == p.Login.User && isSameCluster(login, p.Login):
			p.instance = name
			p.installed = login
			return nil
		case name == p.instance:
			conflict = reject("%s has the login of another user or cluster: add a user with another name, "+
				"or delete %s to replace it", p.service(), p.configFile("login"))
		}
	}
	return conflict
}

// isSameCluster reports whether two logins have anything in common. Each part can change during a cluster's life.
func isSameCluster(a, b *secure.LoginFile) bool {
	return a.Password == b.Password || bytes.Equal(a.Authority, b.Authority) ||
		slices.ContainsFunc(a.Addresses(), func(address string) bool { return slices.Contains(b.Addresses(), address) })
}

var invalidInAccount = regexp.MustCompile(`[^\w-]`)

// instanceName returns user, or a substitute if systemd would reject the account understudy_USER.
func instanceName(user string) string {
	const maxLength = 31 - len("understudy_")

	name := invalidInAccount.ReplaceAllString(user, "-")
	if name == user && len(name) <= maxLength {
		return name
	}
	return fmt.Sprintf("%.11s-%08x", name, crc32.ChecksumIEEE([]byte(user)))
}

// planAddresses chooses the sockets, and returns their addresses before and after the installation.
func (p *proxySession) planAddresses(ctx context.Context) (current, wanted []string, err error) {
	listen := p.Listen
	isNew := !exists(p.machine.Root(), p.configFile("login")) && !exists(p.machine.Root(), dropIn(p.socket(), "listen"))
	if len(listen) == 0 && isNew && p.Login.Proxy.Port != 0 {
		listen = []string{fmt.Sprintf("localhost:%d", p.Login.Proxy.Port)}
	}
	for _, address := range listen {
		if port, ok := strings.CutPrefix(address, "localhost:"); ok {
			p.addresses = append(p.addresses, "127.0.0.1:"+port, "[::1]:"+port)
		} else {
			p.addresses = append(p.addresses, address)
		}
	}

	// The operator may just have added a drop-in.
	if err := p.changes.systemctl(ctx, "daemon-reload"); err != nil {
		return nil, nil, err
	}
	current, err = p.configuredAddresses(ctx)
	if p.addresses == nil {
		return current, current, err
	}
	return current, p.addresses, err
}

// checkSockets checks that the wanted addresses are free, or held by this instance. There is no fallback to another port,
// because the application's hosts would then need different URLs.
func (p *proxySession) checkSockets(ctx context.Context, wanted, held []string) error {
	for i, address := range wanted {
		if slices.Contains(held, address) {
			continue
		}

		// Leave other errors to systemd, which can also bind Unix sockets and addresses that are not assigned yet.
		ln, err := p.machine.Listen(ctx, address)
		switch {
		case err == nil:
			_ = ln.Close()
		case errors.Is(err, syscall.EADDRNOTAVAIL) && i == 0 && len(held) > 0:
			// The running proxy would be unreachable until awaitURL gives up on this address.
			return reject("%s is not an address of this host: correct it, or put --listen localhost:PORT first", address)
		case errors.Is(err, syscall.EADDRINUSE) && !sharesPort(address, held...):
			return reject("%s is in use by another proxy or program: stop it, "+
				"or add --listen localhost:PORT on all of the application's hosts", address)
		}
	}
	return nil
}

// checkHealthAddress checks that the proxy, which opens that socket itself, could listen on a changed --health-listen.
func (p *proxySession) checkHealthAddress(ctx context.Context, old string, held []string) error {
	address := p.flag("health-listen")
	if address == "" || address == old {
		return nil
	}

	// This command runs as root, so listening would not reveal a privileged port.
	text, _ := os.ReadFile(p.changes.path("/proc/sys/net/ipv4/ip_unprivileged_port_start"))
	lowest, _ := strconv.Atoi(strings.TrimSpace(string(text))) // 0 if unknown
	if port, _ := strconv.Atoi(addrPort(address)); port != 0 && port < lowest {
		return reject("the service is unprivileged: give --health-listen a port of at least %d", lowest)
	}

	ln, err := p.machine.Listen(ctx, address)
	if err == nil {
		return ln.Close()
	}
	if errors.Is(err, syscall.EADDRINUSE) && (sharesPort(address, old) || sharesPort(address, held...)) {
		return nil
	}
	return reject("%v: choose another address with --health-listen", err)
}

func sharesPort(address string, others ...string) bool {
	return slices.ContainsFunc(others, func(other string) bool { return addrPort(other) == addrPort(address) })
}

// configuredAddresses returns the socket unit's addresses, of which there is at least one.
func (p *proxySession) configuredAddresses(ctx context.Context) (addresses []string, err error) {
	text, err := p.machine.Run(ctx, "systemctl", "show", "--value", "--property", "Listen", p.socket())
	if err != nil {
		return nil, err
	}

	for line := range strings.SplitSeq(text, "\n") {
		if address, ok := strings.CutSuffix(line, " (Stream)"); ok {
			addresses = append(addresses, address)
		}
	}
	if len(addresses) == 0 {
		return nil, reject("%[1]s has no address: check it with systemctl cat %[1]s", p.socket())
	}
	return addresses, nil
}

func dropIn(unit, name string) string { return "/etc/systemd/system/" + unit + ".d/" + name + ".conf" }

// start writes the files and starts the units.
func (p *proxySession) start(ctx context.Context) error {
	// If the command is killed, the marker tells the next run that the units may be older than their files.
	marker := "/run/understudy-proxy-" + p.instance + ".installing"
	wasKilled := exists(p.machine.Root(), marker)
	if err := p.changes.writeFile(marker, "", 0o600); err != nil {
		return err
	}

	// The socket comes first, because a rerun keeps the addresses of an instance that has a login.
	moved, err := p.writeSocket()
	if err != nil {
		return err
	}
	reconfigured, err := p.writeFlags()
	if err != nil {
		return err
	}
	if err := p.writeLogin(ctx); err != nil {
		return err
	}
	p.removePasswordOnUndo()

	if err := p.startUnits(ctx, moved || wasKilled, reconfigured || p.hasNewMap()); err != nil {
		return err
	}
	return os.Remove(p.changes.path(marker))
}

func (p *proxySession) startUnits(ctx context.Context, restartSocket, restartService bool) error {
	if err := p.changes.systemctl(ctx, "daemon-reload"); err != nil {
		return err
	}

	// Restarting the socket interrupts the service, which then appears inactive. Make starting it a rollback's last step.
	if restartSocket && p.changes.isActive(ctx, p.service()) {
		running := unitState{name: p.service(), enabled: true, active: true}
		defer func() { p.changes.units = append(p.changes.units, running) }()
	}

	if err := p.changes.start(ctx, p.socket(), restartSocket); err != nil {
		return err
	}
	return p.changes.start(ctx, p.service(), restartSocket || restartService)
}

// update writes a file unless it already contains text. A missing file counts as empty.
func (p *proxySession) update(name, text string, mode fs.FileMode) (changed bool, err error) {
	if old, _ := os.ReadFile(p.changes.path(name)); string(old) == text {
		return false, nil
	}
	if err := p.changes.writeFile(name, text, mode); err != nil {
		return false, err
	}
	p.printf("wrote %s", name)
	return true, nil
}

func (p *proxySession) writeSocket() (changed bool, err error) {
	if p.addresses == nil {
		return false, nil
	}
	text := "[Socket]\nListenStream=\nListenStream=" + strings.Join(p.addresses, "\nListenStream=") + "\n"
	return p.update(dropIn(p.socket(), "listen"), text, 0o644)
}

func (p *proxySession) writeFlags() (changed bool, err error) {
	if p.Memory != 0 {
		text := fmt.Sprintf("[Service]\nMemoryMax=%d\n", 2*p.Memory)
		if _, err := p.update(dropIn(p.service(), "memory"), text, 0o644); err != nil {
			return false, err
		}
	}
	return p.update(p.configFile("proxy.env"), p.env.text, 0o644)
}

func (p *proxySession) writeLogin(ctx context.Context) error {
	name := p.configFile("login")
	if _, err := p.update(name, string(p.Login.Text()), 0o600); err != nil {
		return err
	}
	if _, err := p.machine.Run(ctx, "chgrp", proxyGroup, p.changes.path(name)); err != nil {
		return err
	}
	return os.Chmod(p.changes.path(name), 0o640)
}

func (p *proxySession) passwordFile() string { return proxyStateDir + p.instance + "/local-password" }

// removePasswordOnUndo keeps a failed installation's password from overriding that of the next login file.
func (p *proxySession) removePasswordOnUndo() {
	if !exists(p.machine.Root(), p.passwordFile()) {
		p.changes.files = append(p.changes.files, func() error { return os.RemoveAll(p.changes.path(p.passwordFile())) })
	}
}

// awaitURL waits until the proxy can read its map, and returns the Redis URL of its first socket.
func (p *proxySession) awaitURL(ctx context.Context) (string, error) {
	addresses, err := p.configuredAddresses(ctx)
	if err != nil {
		return "", err
	}
	address := addresses[0]

	ctx, cancel := context.WithTimeout(ctx, proxyTimeout)
	defer cancel()
	for {
		err := admin.CheckProxy(ctx, p.machine.Dial, address)
		if err == nil {
			return p.redisURL(address)
		}

		if wake.Sleep(ctx, 100*time.Millisecond) != nil {
			return "", unavailable("%v: see journalctl -u %s", err, p.service())
		}
	}
}

// redisURL returns the URL of the running service, and warns if other hosts may have another one.
func (p *proxySession) redisURL(address string) (string, error) {
	if strings.HasPrefix(address, "/") {
		return "unix://" + address, nil
	}

	shared := p.Login.Proxy
	if port := addrPort(address); len(p.Listen) == 0 && shared.Port != 0 && port != strconv.Itoa(int(shared.Port)) {
		p.printf("this service keeps its port %s: to use the login file's, add --listen localhost:%d", port, shared.Port)
	}
	address = cmp.Or(p.flag("expose-as"), address)
	if hasNoPassword, _ := strconv.ParseBool(p.flag("no-password")); hasNoPassword {
		return "redis://" + address, nil
	}

	file := cmp.Or(p.flag("local-password-file"), p.passwordFile())
	text, err := os.ReadFile(p.changes.path(file))
	if err != nil {
		return "", fmt.Errorf("read the local password: %w", err)
	}
	passwords := strings.Fields(string(text))
	if len(passwords) == 0 {
		return "", fmt.Errorf("%s is empty: write the local password to it", file)
	}

	// During a rotation there are several. The login file's is the one that all hosts have in common.
	password := passwords[len(passwords)-1]
	if slices.Contains(passwords, shared.Password) {
		password = shared.Password
	}

	switch {
	case shared.Password == "":
		p.printf("the login file has no local password, so each host has its own URL: " +
			"add one on a cluster machine with understudy user refresh-login FILE")
	case shared.Password != password:
		p.printf("this service keeps its local password: to use the login file's, add it to %s, "+
			"as in docs/proxy.md#change-the-local-password", file)
	}

	// Unlike url.UserPassword, this also escapes the characters that a shell would interpret.
	return "redis://:" + url.QueryEscape(password) + "@" + address, nil
}

// withProxyFlags returns env with the given flags added to PROXY_FLAGS, in place of their earlier values.
func withProxyFlags(env settings, flags map[string]string) settings {
	for _, name := range slices.Sorted(maps.Keys(flags)) {
		old, others := cutFlag(strings.Fields(env.get(keyProxyFlags)), name)
		if old == flags[name] {
			continue
		}

		if flags[name] != "" {
			others = append(others, "--"+name+"="+flags[name])
		}
		env = env.with(setting{keyProxyFlags, strings.Join(others, " ")})
	}
	return env
}

var quotedWord = regexp.MustCompile(`(?:"[^"]*"|'[^']*'|\S)+`)

// splitArgs splits PROXY_FLAGS into arguments, and removes the quotes that an operator may have written.
func splitArgs(text string) []string {
	unquote := strings.NewReplacer(`"`, "", "'", "")
	args := quotedWord.FindAllString(text, -1)
	for i, arg := range args {
		args[i] = unquote.Replace(arg)
	}
	return args
}

// cutFlag returns a flag's value, or "" if it is absent, and the remaining words. The proxy takes no operands, so any word
// without a dash is the value of the preceding flag.
func cutFlag(words []string, name string) (value string, others []string) {
	isMatch := false
	for _, word := range words {
		candidate := word
		if strings.HasPrefix(word, "-") {
			flag, inline, _ := strings.Cut(strings.TrimLeft(word, "-"), "=")
			isMatch = flag == name
			candidate = cmp.Or(inline, "true")
		}

		if isMatch {
			value = strings.Trim(candidate, `"'`)
		} else {
			others = append(others, word)
		}
	}
	return value, others
}
