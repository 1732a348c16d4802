package setup

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"unicode"

	"go.yaml.in/yaml/v3"

	"understudy.example/client/proxy"
)

// ComposeOptions describes a Compose project whose Redis service becomes a relay to the proxy.
type ComposeOptions struct {
	Dir     string // the project's absolute path
	Service string
	// Password is the password of the old Redis. If it is empty and NoPassword is false, the socket keeps its own.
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

func overrideName(mainFile string) string {
	return strings.Replace(mainFile, ".", ".override.", 1)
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
	main, err := p.readComposeFile(composeFiles[i])
	if err != nil {
		return err
	}
	overrides, err := p.readOverrides()
	if err != nil {
		return err
	}

	if err := p.checkComposeService(append([]composeFile{main}, overrides...)); err != nil {
		return err
	}
	if err := p.checkRelaySocket(ctx); err != nil {
		return err
	}
	for _, file := range overrides {
		if err := p.checkOverride(file); err != nil {
			return err
		}
	}

	// Compose reads only one override, under any of its spellings, so a second one would hide the first or be ignored.
	if len(overrides) > 0 {
		return p.checkFileList(overrides[0].path)
	}
	p.override = p.projectFile(overrideName(composeFiles[i]))
	return p.checkFileList(p.override)
}

// composeFile is the part of a Compose file that the checks need.
type composeFile struct {
	Include  yaml.Node
	Services map[string]yaml.Node

	path  string
	redis composeService // zero if the file lacks that service
}

type composeService struct {
	NetworkMode string `yaml:"network_mode"`

	Command, Entrypoint, Extends, Ports, Volumes yaml.Node
}

func (p *proxySession) readComposeFile(name string) (composeFile, error) {
	file := composeFile{path: p.projectFile(name)}
	text, err := os.ReadFile(p.changes.path(file.path))
	if err != nil {
		return file, err
	}

	if err := yaml.Unmarshal(text, &file); err != nil {
		return file, reject("%s is not a valid Compose file: %v", file.path, err)
	}
	service := file.Services[p.Compose.Service]
	if err := service.Decode(&file.redis); err != nil {
		return file, reject("%s is not a valid Compose file: %v", file.path, err)
	}
	return file, nil
}

func (p *proxySession) readOverrides() (overrides []composeFile, err error) {
	for _, name := range composeFiles {
		file, err := p.readComposeFile(overrideName(name))
		if errors.Is(err, fs.ErrNotExist) {
			continue
		}
		if err != nil {
			return nil, err
		}
		overrides = append(overrides, file)
	}
	return overrides, nil
}

// checkComposeService checks the Redis service in the project's main file, which comes first, and in its overrides.
func (p *proxySession) checkComposeService(files []composeFile) error {
	name := p.Compose.Service
	mayExist := false
	for _, file := range files {
		if mode := file.redis.NetworkMode; mode != "" && mode != "bridge" {
			return reject("service %s has network_mode %s, and on the host's network a relay would admit other hosts: "+
				"omit --compose, and give the application REDIS_URL", name, mode)
		}

		_, isDefined := file.Services[name]
		isElsewhere := !file.redis.Extends.IsZero() || (!isDefined && !file.Include.IsZero())
		if isElsewhere {
			p.printf("warning: extends and include were not followed: check with docker compose config that service %s "+
				"has no network_mode, which could admit other hosts", name)
		}
		mayExist = mayExist || isDefined || isElsewhere
		p.warnOfRedisOptions(&file.redis.Command)
	}

	if !mayExist {
		return reject("%s has no service %q: give --compose the Redis service among %v",
			files[0].path, name, slices.Sorted(maps.Keys(files[0].Services)))
	}
	return nil
}

// warnOfRedisOptions only warns, because a command's options may depend on variables.
func (p *proxySession) warnOfRedisOptions(command *yaml.Node) {
	if p.Compose.NoPassword && containsWord(command, "--requirepass") {
		p.printf("warning: the old Redis has --requirepass, but the relay will need no password: " +
			"to keep it, rerun with --compose-password-file FILE")
	}
	if containsWord(command, "--port") {
		p.printf("warning: the old Redis has --port: unless that is 6379, append --listen=:PORT to the override's command")
	}
}

// checkOverride accepts an existing override only if it already runs this instance's relay. Succeeding with a warning would
// let a script continue with the old Redis.
func (p *proxySession) checkOverride(file composeFile) error {
	for name, service := range file.Services {
		if name != p.Compose.Service && containsWord(&service, p.relayDir()) {
			return reject("service %s already uses this proxy, and would share its keys and password: "+
				"give each Redis service its own name, as in --install %s-%s", name, p.instance, p.Compose.Service)
		}
	}

	runsRelay := containsWord(&file.redis.Entrypoint, "--relay") && containsWord(&file.redis.Volumes, p.relayDir())
	if !runsRelay || file.redis.Ports.Tag != "!reset" {
		return reject("%s already exists, so nothing was changed: merge these lines into it, and rerun this command\n\n%s",
			file.path, p.overrideText())
	}
	return nil
}

var composeFileList = regexp.MustCompile(`(?m)^\s*(export\s+)?COMPOSE_FILE\s*=.*`)

// checkFileList rejects a project whose .env file makes Compose skip the override.
func (p *proxySession) checkFileList(override string) error {
	text, _ := os.ReadFile(p.changes.path(p.projectFile(".env"))) // It may be missing, or a directory.
	name := filepath.Base(override)
	if list := composeFileList.FindString(string(text)); list != "" && !strings.Contains(list, name) {
		return reject("COMPOSE_FILE in .env would skip the override, and keep the old Redis: append :%s to it", name)
	}
	return nil
}

// containsWord reports whether any scalar under node has word, also in quotes or in a substitution such as
// ${PASSWORD:+--requirepass}.
func containsWord(node *yaml.Node, word string) bool {
	isSeparator := func(r rune) bool { return unicode.IsSpace(r) || strings.ContainsRune(`"'+}`, r) }
	return slices.Contains(strings.FieldsFunc(node.Value, isSeparator), word) ||
		slices.ContainsFunc(node.Content, func(n *yaml.Node) bool { return containsWord(n, word) })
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
