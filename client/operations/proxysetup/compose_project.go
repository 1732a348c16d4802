package proxysetup

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"slices"
	"strings"
	"syscall"
	"time"

	"understudy.example/pkg/sys/proxyunit"
)

// composeTimeout limits each run of Docker, including Compose, which waits forever if one of the project's files is a pipe.
const composeTimeout = time.Minute

// RunDocker runs docker in the working directory, with this process's environment, for up to a minute.
func RunDocker(ctx context.Context, stdin string, args ...string) (stdout, stderr string, err error) {
	ctx, cancel := context.WithTimeoutCause(ctx, composeTimeout, fmt.Errorf("no result after %v", composeTimeout))
	defer cancel()

	var out, messages strings.Builder
	cmd := exec.CommandContext(ctx, "docker", args...)
	cmd.Stdin = strings.NewReader(stdin)
	cmd.Stdout = &out
	cmd.Stderr = &messages

	// Compose is a child of docker, so kill the whole group.
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	cmd.Cancel = func() error { return syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL) }
	cmd.WaitDelay = 10 * time.Second

	err = cmd.Run()
	return out.String(), strings.TrimSpace(messages.String()), cmp.Or(context.Cause(ctx), err)
}

// composeProject is what the checks need of a project, after Compose has resolved its files and variables. We never parse
// those files, because only Compose knows which ones it reads and how it merges them.
type composeProject struct {
	Name     string
	Services map[string]composeService
	warnings string
}

type composeService struct {
	NetworkMode string `json:"network_mode"`
	Entrypoint  []string
	Command     []string
	Environment map[string]string
	Ports       []any
	Volumes     []struct{ Source string }
}

// load returns the project, which is certain to contain the Redis service.
func (c *ComposeOptions) load(ctx context.Context, flags []string) (composeProject, error) {
	project, err := c.config(ctx, "", flags)
	if _, ok := project.Services[c.Service]; ok || err != nil {
		return project, err
	}

	// Naming a service activates its profiles. Activating all could fail on services that were never configured.
	named, err := c.config(ctx, "", flags, c.Service)
	if _, ok := named.Services[c.Service]; !ok {
		return project, errors.Join(fmt.Errorf("the project has no active service %q: give --compose the Redis service among %v",
			c.Service, slices.Sorted(maps.Keys(project.Services))), err)
	}
	maps.Copy(named.Services, project.Services)
	return named, nil
}

// config runs docker compose config. Its output contains the project's secrets, so no error may quote it.
func (c *ComposeOptions) config(
	ctx context.Context, stdin string, flags []string, services ...string,
) (composeProject, error) {
	args := slices.Concat([]string{"compose"}, flags, []string{"config", "--format", "json"}, services)
	stdout, stderr, err := c.Run(ctx, stdin, args...)
	if err != nil {
		return composeProject{}, fmt.Errorf("docker compose config failed (%w): %s", err, stderr)
	}

	project := composeProject{warnings: stderr}
	if json.Unmarshal([]byte(stdout), &project) != nil {
		return composeProject{}, errors.New("docker compose config printed an unknown format: use Compose 2.26 or later")
	}
	return project, nil
}

// relayDir returns the directory of the proxy whose socket the service mounts, or "".
func (s composeService) relayDir() string {
	for _, volume := range s.Volumes {
		if strings.HasPrefix(volume.Source, proxyunit.RelayRoot) {
			return volume.Source
		}
	}
	return ""
}

// relaysTo reports whether the service runs a relay to the socket in dir, and publishes no port.
func (s composeService) relaysTo(dir string) bool {
	hasSocket := slices.ContainsFunc(s.Command, func(arg string) bool {
		return strings.HasSuffix(arg, proxyunit.RelaySocketName)
	})
	return slices.Contains(s.Entrypoint, "--relay") && hasSocket && s.relayDir() == dir && len(s.Ports) == 0
}

// option returns the last value of one of Redis's options, or "". In a script for sh -c it is a guess, which is good enough
// for a warning.
func (s composeService) option(name string) string {
	var words []string
	for _, arg := range slices.Concat(s.Entrypoint, s.Command) {
		if arg == "" {
			words = append(words, "")
		}
		words = append(words, strings.Fields(s.expand(arg))...)
	}

	value := ""
	for i := 1; i < len(words); i++ {
		if strings.Trim(words[i-1], `"'`) == name && !strings.HasPrefix(words[i], "--") {
			value = strings.Trim(words[i], `"';`)
		}
	}
	return value
}

// expand substitutes the variables that the container's shell would, and that Compose therefore prints as $$NAME.
func (s composeService) expand(arg string) string {
	return os.Expand(strings.ReplaceAll(arg, "$$", "$"), func(expression string) string {
		if name, fallback, ok := strings.Cut(expression, ":-"); ok {
			return cmp.Or(s.Environment[name], fallback)
		}
		if name, text, ok := strings.Cut(expression, ":+"); ok && s.Environment[name] != "" {
			return text
		}
		if value, ok := s.Environment[expression]; ok {
			return value
		}
		return "unknown" // The image or the script may set it.
	})
}
