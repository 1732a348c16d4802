package proxysetup

import (
	"cmp"
	"context"
	"path/filepath"
	"slices"

	"understudy.example/client/operations/host"
	"understudy.example/client/proxy"
	"understudy.example/pkg/sys/proxyunit"
)

// ComposeOptions describes a Compose project whose Redis service becomes a relay to the proxy.
type ComposeOptions struct {
	Dir     string // the project's absolute path, without links
	Service string
	// Password is the password of the old Redis. If it is empty and NoPassword is false, the socket keeps its own.
	Password   string
	NoPassword bool

	// HasFileVariables is true if COMPOSE_FILE or COMPOSE_ENV_FILES is set.
	HasFileVariables bool
	// Run runs docker in Dir, as [RunDocker] does in the working directory.
	Run func(ctx context.Context, stdin string, args ...string) (stdout, stderr string, err error)
}

func (p *session) projectHas(name string) bool {
	return host.Exists(p.machine.Root(), filepath.Join(p.Compose.Dir, name))
}

// planCompose checks the project, and chooses the files that need the relay.
func (p *session) planCompose(ctx context.Context) error {
	if p.Compose == nil {
		return nil
	}
	if _, stderr, err := p.Compose.Run(ctx, "", "compose", "version"); err != nil {
		return host.Reject("--compose needs Docker Compose 2.26 or later: install it, and check it with docker compose version\n%s",
			cmp.Or(stderr, err.Error()))
	}

	// This comes before Compose, which would follow a link and wait for a pipe.
	override := filepath.Join(p.Compose.Dir, chooseOverride(p.projectHas))
	text, err := host.ReadOptional(p.machine.Root(), override)
	if err != nil {
		return err
	}

	lists, err := p.findFileLists(ctx, p.defaultFileLists(override, text))
	if err != nil {
		return err
	}
	if len(lists) == 0 {
		lists = []fileList{{last: override, isDefault: true}}
	}

	for _, list := range lists {
		if err := p.planFileList(ctx, list, text); err != nil {
			return err
		}
	}
	return p.checkRelaySocket(ctx)
}

func rejectProject(err error) error {
	return host.Reject("%v\nRun this command in the project's directory, "+
		"with COMPOSE_FILE and COMPOSE_ENV_FILES in place of any -f and --env-file", err)
}

// planFileList checks one way of starting the project, and notes it unless it already runs this instance's relay.
func (p *session) planFileList(ctx context.Context, list fileList, overrideText string) error {
	if slices.ContainsFunc(p.relayless, func(other fileList) bool { return other.last == list.last }) {
		return nil
	}
	text, err := host.ReadOptional(p.machine.Root(), list.last)
	if err != nil {
		return err
	}

	project, err := p.Compose.load(ctx, list.flags)
	if err != nil {
		return rejectProject(err)
	}
	if project.warnings != "" {
		p.Printf("%s", project.warnings)
	}

	// Compose also searches the parent directories, but then ignores an override in this one.
	if list.isDefault && !slices.ContainsFunc(composeFiles, p.projectHas) {
		return host.Reject("%s is a subdirectory of the project: run this command where its Compose file is", p.Compose.Dir)
	}
	if err := p.checkProject(project, overrideText+"\n"+text); err != nil {
		return err
	}

	if redis := project.Services[p.Compose.Service]; !redis.relaysTo(p.instance.RelayDir()) {
		p.warnOfChanges(redis)
		p.relayless = append(p.relayless, list)
	}
	return nil
}

// checkProject verifies that the service can safely become a relay. text has the files that may contain our documents.
func (p *session) checkProject(project composeProject, text string) error {
	if mode := project.Services[p.Compose.Service].NetworkMode; mode != "" && mode != "bridge" {
		return host.Reject("service %s has network_mode %s, and on the host's network a relay would admit other hosts: "+
			"omit --compose, and give the application REDIS_URL", p.Compose.Service, mode)
	}

	// The project lacks the relays of inactive profiles, and those of an override that it skips.
	users := relayServices(text, p.instance.RelayDir())
	for name, service := range project.Services {
		if service.relayDir() == p.instance.RelayDir() {
			users = append(users, name)
		}
	}
	for _, name := range users {
		if name != p.Compose.Service {
			return host.Reject("service %s already uses this proxy, and would share its keys and password: "+
				"give each Redis service its own name, as in --install %s-%s", name, p.instance, p.Compose.Service)
		}
	}
	return nil
}

// warnOfChanges reports what the service's clients would notice.
func (p *session) warnOfChanges(redis composeService) {
	if p.Compose.NoPassword && redis.option("--requirepass") != "" {
		p.Printf("warning: the old Redis has --requirepass, but the relay will need no password: " +
			"to keep it, rerun with --compose-password-file FILE")
	}
	if port := redis.option("--port"); port != "" && port != "6379" {
		p.Printf("warning: the old Redis has a --port other than 6379: append --listen=:PORT to the override's command")
	}
	if dir := redis.relayDir(); dir != "" && dir != p.instance.RelayDir() {
		p.Printf("warning: service %s has been using the proxy %s, whose keys it will no longer see",
			p.Compose.Service, filepath.Base(dir))
	}
}

func (c *ComposeOptions) keepsPassword() bool { return c.Password == "" && !c.NoPassword }

// checkRelaySocket verifies that the operator has decided on the socket's password, and that the relay could connect.
func (p *session) checkRelaySocket(ctx context.Context) error {
	if p.Compose.keepsPassword() && !host.Exists(p.machine.Root(), p.instance.ConfigFile(proxyunit.RelayPasswordName)) {
		return host.Reject("--compose needs the password that the application sends to Redis: " +
			"add --compose-password-file FILE, or --compose-no-password if it sends none")
	}

	// The setting applies to all of a unit's sockets.
	group, err := p.machine.Run(ctx, "systemctl", "show", "--value", "--property", "SocketGroup", p.instance.Socket())
	if err != nil {
		return err
	}
	if !slices.Contains([]string{"", "root", "0"}, group) {
		return host.Reject("%[1]s has SocketGroup=%[2]s, which would keep the relay out: "+
			"find that line with systemctl cat %[1]s, remove it, and run systemctl daemon-reload", p.instance.Socket(), group)
	}
	return nil
}

// writeRelay writes the relay's password and then its socket, because a proxy does not start with only the socket.
func (p *session) writeRelay(ctx context.Context) (socketAdded, needsRestart bool, err error) {
	if p.Compose == nil {
		return false, false, nil
	}

	if needsRestart, err = p.installRelayPassword(ctx); err != nil {
		return false, false, err
	}

	// systemd reads drop-ins in alphabetical order, so listen.conf, which discards earlier addresses, keeps this one.
	listen := "[Socket]\nListenStream=" + p.instance.RelaySocket() + "\n"
	socketAdded, err = p.update(dropIn(p.instance.Socket(), "relay"), listen, 0o644)
	return socketAdded, needsRestart, err
}

// writeRelayDocuments adds the relay to the project's files. It leaves the containers alone, so that the old Redis can
// still be copied.
func (p *session) writeRelayDocuments(ctx context.Context) error {
	if len(p.relayless) == 0 {
		return nil
	}

	addRelay := func(text string) string { return withRelay(text, p.Compose.Service, p.instance.RelayDir()) }
	for _, list := range p.relayless {
		if err := p.changes.EditFile(list.last, addRelay); err != nil {
			return err
		}

		project, err := p.Compose.load(ctx, list.flags)
		if err != nil {
			return host.Reject("the project does not load with the relay in %s. %v", list.last, err)
		}
		if !project.Services[p.Compose.Service].relaysTo(p.instance.RelayDir()) {
			return host.Reject("Compose skips or overrides the relay in %s, so the old Redis would keep running: "+
				"remove any settings of service %s below the BEGIN line, or set COMPOSE_FILE to the project's files",
				list.last, p.Compose.Service)
		}
	}

	for _, list := range p.relayless {
		p.Printf("the relay is in %s. Wherever you use -f or COMPOSE_FILE, list that file last", list.last)
	}
	p.Printf("the project's own backup of Redis will keep succeeding, but with the old data. " +
		"Keep the cluster's backups instead, as in /usr/share/understudy/docs/backup-restore.md")
	p.Printf("to keep the old Redis' data, copy it now, as in /usr/share/understudy/docs/replace-redis.md#docker-compose. " +
		"Then start the project with your usual command and flags")
	return nil
}

// forgetRelay makes the project count as not switched yet, so that the proxy is not unused before its relay has started.
// Without --compose it does nothing, because the remedies for other faults rerun the installer too.
func (p *session) forgetRelay() error {
	if p.Compose == nil {
		return nil
	}
	return host.RemoveFile(p.changes.Path(p.instance.StateDir() + "/" + proxy.RelayStateName))
}
