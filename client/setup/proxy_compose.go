package setup

import (
	"context"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"go.yaml.in/yaml/v3"

	"understudy.example/client/proxy"
)

// ComposeOptions describes a Compose project whose Redis service becomes a relay to the proxy.
type ComposeOptions struct {
	Dir     string // the project's absolute path
	Service string
	// Password is what the application sends to Redis. If it is empty and NoPassword is false, the socket keeps its own.
	Password   string
	NoPassword bool
}

// composeFiles lists the files that Compose looks for, in its order of preference.
var composeFiles = []string{"compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml"}

// overrideFormat takes the service, and the socket's name and directory. It mounts the directory, because systemd replaces
// the socket whenever its unit restarts. Group 0 gives an otherwise unprivileged user access to the socket.
const overrideFormat = `# Written by understudy proxy --install. This service relays to the host's proxy.
services:
  %q:
    entrypoint: [/understudy, proxy, --relay]
    command: [/run/understudy/%s]
    user: "65534:0"
    ports: !reset []
    stop_grace_period: 1m
    volumes:
      - {type: bind, source: /usr/bin/understudy, target: /understudy, read_only: true}
      - {type: bind, source: %s, target: /run/understudy, read_only: true}
`

func overrideName(composeFile string) string {
	return strings.Replace(composeFile, ".", ".override.", 1)
}

func (p *proxySession) relayDir() string { return "/run/understudy-proxy/" + p.instance }

func (p *proxySession) relaySocket() string { return p.relayDir() + "/" + proxy.RelaySocketName }

func (p *proxySession) projectFile(name string) string { return filepath.Join(p.Compose.Dir, name) }

func (p *proxySession) overrideText() string {
	return fmt.Sprintf(overrideFormat, p.Compose.Service, proxy.RelaySocketName, p.relayDir())
}

// planCompose checks the project, and chooses the override's name.
func (p *proxySession) planCompose(ctx context.Context) error {
	if p.Compose == nil {
		return nil
	}

	i := slices.IndexFunc(composeFiles, func(name string) bool { return exists(p.machine.Root(), p.projectFile(name)) })
	if i < 0 {
		return reject("%s contains no compose.yaml or docker-compose.yml: run this command in the project's directory",
			p.Compose.Dir)
	}
	if err := p.checkComposeService(p.projectFile(composeFiles[i])); err != nil {
		return err
	}
	if err := p.checkRelaySocket(ctx); err != nil {
		return err
	}

	// Compose reads only one override, under any of its spellings, so a second one would hide the first or be ignored.
	p.override = p.projectFile(overrideName(composeFiles[i]))
	for _, name := range composeFiles {
		file := p.projectFile(overrideName(name))
		if !exists(p.machine.Root(), file) {
			continue
		}
		if err := p.checkOverride(file); err != nil {
			return err
		}
		p.override = ""
	}
	return nil
}

// composeService is the part of a service's definition that the checks need.
type composeService struct {
	NetworkMode string    `yaml:"network_mode"`
	Entrypoint  yaml.Node `yaml:"entrypoint"`
	Volumes     yaml.Node `yaml:"volumes"`
}

func (p *proxySession) readServices(file string) (map[string]composeService, error) {
	text, err := os.ReadFile(p.changes.path(file))
	if err != nil {
		return nil, err
	}

	var project struct{ Services map[string]composeService }
	if err := yaml.Unmarshal(text, &project); err != nil {
		return nil, reject("%s is not a valid Compose file: %v", file, err)
	}
	return project.Services, nil
}

func (p *proxySession) checkComposeService(file string) error {
	services, err := p.readServices(file)
	if err != nil {
		return err
	}

	service, ok := services[p.Compose.Service]
	if !ok {
		return reject("%s has no service %q: give --compose the Redis service among %v",
			file, p.Compose.Service, slices.Sorted(maps.Keys(services)))
	}
	if service.NetworkMode == "host" {
		return reject("service %s uses the host's network, where a relay would admit other hosts: "+
			"omit --compose, and give the application REDIS_URL", p.Compose.Service)
	}
	return nil
}

// checkOverride accepts an existing override only if it already runs this instance's relay. Succeeding with a warning would
// let a script continue with the old Redis.
func (p *proxySession) checkOverride(file string) error {
	services, err := p.readServices(file)
	if err != nil {
		return err
	}

	service := services[p.Compose.Service]
	if !containsScalar(&service.Entrypoint, "--relay") || !containsScalar(&service.Volumes, p.relayDir()) {
		return reject("%s already exists, so nothing was changed: merge these lines into it, and rerun this command\n\n%s",
			file, p.overrideText())
	}
	return nil
}

func containsScalar(node *yaml.Node, value string) bool {
	return node.Value == value || slices.ContainsFunc(node.Content, func(n *yaml.Node) bool { return containsScalar(n, value) })
}

func (c *ComposeOptions) keepsPassword() bool { return c.Password == "" && !c.NoPassword }

// checkRelaySocket verifies that the operator has decided on the socket's password, and that the relay could connect.
func (p *proxySession) checkRelaySocket(ctx context.Context) error {
	if p.Compose.keepsPassword() && !exists(p.machine.Root(), p.configFile(proxy.RelayPasswordName)) {
		return reject("--compose needs the password that the application sends to Redis: " +
			"add --compose-password-file FILE, or --compose-no-password if it sends none")
	}

	// The setting applies to all of a unit's sockets.
	group, err := p.machine.Run(ctx, "systemctl", "show", "--value", "--property", "SocketGroup", p.socket())
	if err != nil {
		return err
	}
	if !slices.Contains([]string{"", "root", "0"}, group) {
		return reject("%[1]s has SocketGroup=%[2]s, which would keep the relay out: "+
			"find that line with systemctl cat %[1]s, remove it, and run systemctl daemon-reload", p.socket(), group)
	}
	return nil
}

// writeRelay writes the relay's password and then its socket, because a proxy does not start with only the socket.
func (p *proxySession) writeRelay(ctx context.Context) (socketAdded, passwordChanged bool, err error) {
	if p.Compose == nil {
		return false, false, nil
	}

	// A password that is kept is still passed on, because a killed run may not have set the file's group.
	password := p.Compose.Password
	if p.Compose.keepsPassword() {
		if password, err = readOptional(p.machine.Root(), p.configFile(proxy.RelayPasswordName)); err != nil {
			return false, false, err
		}
	}
	if passwordChanged, err = p.writeCredential(ctx, proxy.RelayPasswordName, password); err != nil {
		return false, false, err
	}
	if password != "" && len(password) < proxy.MinPasswordBytes {
		p.printf("warning: the Compose password is shorter than %d characters, and failed logins are not throttled, "+
			"so a container on the project's network could guess it", proxy.MinPasswordBytes)
	}

	// systemd reads drop-ins in alphabetical order, so listen.conf, which discards earlier addresses, keeps this one.
	socketAdded, err = p.update(dropIn(p.socket(), "relay"), "[Socket]\nListenStream="+p.relaySocket()+"\n", 0o644)
	return socketAdded, passwordChanged, err
}

// writeOverride creates the override. It leaves the containers alone, so that the old Redis can still be copied.
func (p *proxySession) writeOverride() error {
	if p.override == "" {
		return nil
	}
	if err := p.changes.writeFile(p.override, p.overrideText(), 0o644); err != nil {
		return err
	}

	p.printf("wrote %s, which Compose skips if you use -f or COMPOSE_FILE", p.override)
	p.printf("to keep the old Redis' data, copy it now, as in docs/compose.md. Then switch with: docker compose up -d")
	return nil
}
