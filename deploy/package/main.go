// Command package builds the release artifacts: an archive and a Debian package per architecture, and SHA256SUMS. The
// build is reproducible.
//
// For each architecture, it stages the installed files in a temporary directory (tree.go) and then packs that directory
// in both formats. With -tag, it adds the CLI for macOS and the chart, and can publish everything (release.go).
package main

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"runtime"
	"strconv"
	"strings"
	"time"
)

func main() {
	o, err := parseOptions(os.Args[1:])
	if err != nil {
		fmt.Fprintln(os.Stderr, "package: "+err.Error())
		os.Exit(2)
	}

	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt)
	files, err := o.run(ctx)
	stop()
	if err != nil {
		fmt.Fprintln(os.Stderr, "package: "+err.Error())
		os.Exit(1)
	}
	fmt.Println(strings.Join(files, "\n"))
}

// parseOptions parses the command line.
func parseOptions(args []string) (options, error) {
	o := options{root: ".", debian: true}
	flags := flag.NewFlagSet("package", flag.ExitOnError)
	flags.StringVar(&o.version, "version", "",
		"build with this version (default: the commit's tag, or else the last release with +dev)")
	flags.StringVar(&o.out, "out", "dist", "`directory` for the packages")
	arch := flags.String("arch", "", "comma-separated architectures: amd64, arm64 or armhf (default: this machine's)")
	flags.StringVar(&o.release.tag, "tag", "", "build all files of the release with this tag, such as v1.2.3")
	flags.StringVar(&o.release.repository, "repository", "", "the release's GitHub repository, as `OWNER/NAME`")
	flags.BoolVar(&o.publish, "publish", false, "publish the release with docker, helm and gh, which must be logged in")
	if err := flags.Parse(args); err != nil {
		return o, err
	}

	if o.release.tag == "" {
		if o.publish || o.release.repository != "" {
			return o, errors.New("-publish and -repository need -tag")
		}
		o.arch = strings.Split(cmp.Or(*arch, hostArch()), ",")
		return o, nil
	}

	if o.version != "" || *arch != "" {
		return o, errors.New("-tag builds its own version for all architectures, so omit -version and -arch")
	}
	o.version = o.release.version()
	o.arch = []string{"amd64", "arm64", "armhf"}
	return o, nil
}

// hostArch returns Debian's name for the architecture of this machine.
func hostArch() string {
	if runtime.GOARCH == "arm" {
		return "armhf"
	}
	return runtime.GOARCH
}

// options configures a build.
type options struct {
	root    string // repository root
	version string // derived from the source if empty
	out     string // output directory
	arch    []string
	debian  bool    // also build Debian packages
	release release // zero unless a whole release is built
	publish bool
}

// run builds the files, publishes them if requested, and returns their paths.
func (o options) run(ctx context.Context) ([]string, error) {
	if o.release.tag != "" {
		if err := o.release.check(o.root); err != nil {
			return nil, err
		}
	}

	files, err := o.build(ctx)
	if err != nil || !o.publish {
		return files, err
	}
	return files, o.publishRelease(ctx, files)
}

// build writes all archives, packages and checksums, and returns their paths.
func (o options) build(ctx context.Context) (files []string, err error) {
	if o.version == "" {
		if o.version, err = o.sourceVersion(ctx); err != nil {
			return nil, err
		}
	}
	tempDir, err := os.MkdirTemp("", "understudy-package-")
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(tempDir)) }()
	if o.out, err = filepath.Abs(o.out); err != nil {
		return nil, err
	}
	if err := os.MkdirAll(o.out, 0o755); err != nil {
		return nil, err
	}
	modTime := o.commitTime(ctx)
	for _, arch := range o.arch {
		t := tree(filepath.Join(tempDir, arch))
		if err := o.fillTree(ctx, t, arch); err != nil {
			return nil, err
		}
		name := fmt.Sprintf("understudy_%s_linux_%s", o.version, arch)
		files = append(files, filepath.Join(o.out, name+".tar.gz"))
		if err := writeArchive(files[len(files)-1], t, name, modTime); err != nil {
			return nil, fmt.Errorf("write the archive: %w", err)
		}
		if o.debian {
			files = append(files, filepath.Join(o.out, fmt.Sprintf("understudy_%s_%s.deb", o.version, arch)))
			if err := o.writeDebian(ctx, files[len(files)-1], t, arch, modTime); err != nil {
				return nil, fmt.Errorf("write the Debian package: %w", err)
			}
		}
	}

	if o.release.tag != "" {
		more, err := o.writeReleaseFiles(ctx, tempDir, modTime)
		if err != nil {
			return nil, err
		}
		files = append(files, more...)
	}

	sums, err := writeSums(o.out, files)
	return append(files, sums), err
}

// nfpm is the tool that builds Debian packages. It is invoked with go run to keep it out of go.mod.
const nfpm = "github.com/goreleaser/nfpm/v2/cmd/nfpm@v2.49.1"

// writeDebian writes t as a Debian package.
func (o options) writeDebian(ctx context.Context, file string, t tree, arch string, modTime time.Time) error {
	work := string(t) + ".debian" // sibling of the tree
	if err := os.CopyFS(work, sources); err != nil {
		return err
	}
	config := filepath.Join(work, "nfpm.yaml")
	text := strings.NewReplacer(
		"ARCH", arch,
		"VERSION", o.version,
		"TREE", string(t),
		"SCRIPTS", filepath.Join(work, "scripts"),
	).Replace(source("debian.yaml"))
	if err := os.WriteFile(config, []byte(text), 0o600); err != nil {
		return err
	}
	cmd := o.command(ctx, "go", "run", nfpm, "package", "--config", config, "--packager", "deb", "--target", file)
	cmd.Env = append(cmd.Env, fmt.Sprintf("SOURCE_DATE_EPOCH=%d", modTime.Unix()))
	return cmd.Run()
}

// commitTime returns the time of the latest commit, or the Unix epoch outside a repository. It is used as the
// modification time of all packaged files to keep the build reproducible.
func (o options) commitTime(ctx context.Context) time.Time {
	text, _ := o.command(ctx, "git", "log", "-1", "--format=%ct").Output()
	seconds, _ := strconv.ParseInt(strings.TrimSpace(string(text)), 10, 64)
	return time.Unix(seconds, 0).UTC()
}

// command returns a command that runs in the repository.
func (o options) command(ctx context.Context, name string, args ...string) *exec.Cmd {
	cmd := exec.CommandContext(ctx, name, args...)
	cmd.Dir, cmd.Stderr, cmd.Env = o.root, os.Stderr, os.Environ()
	return cmd
}
