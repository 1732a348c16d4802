package main

import (
	"context"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"time"
)

// localImage is the line of the chart's values.yaml that names the image, with its comment.
var localImage = regexp.MustCompile(`(?m)^  # --.*\n  repository: localhost/understudy$`)

// repositoryName matches a GitHub repository whose name, in lowercase, is also valid in an image's name.
var repositoryName = regexp.MustCompile(`(?i)^[a-z0-9]+(-+[a-z0-9]+)*/[a-z0-9]+(([._]|__|-+)[a-z0-9]+)*$`)

// release identifies a GitHub release.
type release struct {
	tag        string // such as v1.2.3
	repository string // OWNER/NAME
}

func (r release) version() string { return strings.TrimPrefix(r.tag, "v") }

// image returns the image's name without a tag. Unlike GitHub, registries reject uppercase letters.
func (r release) image() string { return "ghcr.io/" + strings.ToLower(r.repository) }

// chartFile returns the name that "helm package" would give the chart.
func (r release) chartFile() string { return "understudy-" + r.version() + ".tgz" }

// check returns an error if r is malformed, or if the source in root was not prepared for its version.
func (r release) check(root string) error {
	if !releaseTag.MatchString(r.tag) {
		return fmt.Errorf("-tag must have the form v1.2.3, not %q", r.tag)
	}
	if !repositoryName.MatchString(r.repository) {
		return fmt.Errorf("-repository must have the form OWNER/NAME and be valid as an image name, not %q", r.repository)
	}

	for _, want := range []struct{ file, text string }{
		{"CHANGELOG.md", "## " + r.version()},
		{"deploy/helm/Chart.yaml", "version: " + r.version()},
		{"deploy/helm/Chart.yaml", "appVersion: " + r.version()},
		{"pkg/sys/version/version.go", `LastRelease = "` + r.version() + `"`},
	} {
		text, err := os.ReadFile(filepath.Join(root, want.file))
		if err != nil {
			return err
		}
		if !regexp.MustCompile(regexp.QuoteMeta(want.text) + `\s`).Match(text) {
			return fmt.Errorf("%s lacks %#q: prepare the release as in CONTRIBUTING.md, and tag that commit",
				want.file, want.text)
		}
	}
	return nil
}

// writeReleaseFiles writes the files that only a release has, the CLI for macOS and the chart, and returns their paths.
func (o options) writeReleaseFiles(ctx context.Context, tempDir string, modTime time.Time) ([]string, error) {
	var files []string
	for _, arch := range []string{"amd64", "arm64"} {
		name := fmt.Sprintf("understudy_%s_darwin_%s", o.version, arch)
		t := tree(filepath.Join(tempDir, name))
		if err := o.writeNotices(ctx, t, "LICENSE", "darwin", arch, "./client"); err != nil {
			return nil, err
		}
		if err := o.compile(ctx, filepath.Join(string(t), "understudy"), "./client", "darwin", arch); err != nil {
			return nil, err
		}

		file := filepath.Join(o.out, name+".tar.gz")
		if err := writeArchive(file, t, name, modTime); err != nil {
			return nil, fmt.Errorf("write the archive for macOS: %w", err)
		}
		files = append(files, file)
	}

	// A packaged chart is an ordinary archive, so building it needs no Helm.
	chart := tree(filepath.Join(tempDir, "chart"))
	if err := o.fillChart(chart); err != nil {
		return nil, fmt.Errorf("stage the chart: %w", err)
	}
	file := filepath.Join(o.out, o.release.chartFile())
	if err := writeArchive(file, chart, "understudy", modTime); err != nil {
		return nil, fmt.Errorf("write the chart: %w", err)
	}
	return append(files, file), nil
}

// fillChart stages the chart, with the release's image as its default.
func (o options) fillChart(t tree) error {
	chart := os.DirFS(filepath.Join(o.root, "deploy/helm"))
	return fs.WalkDir(chart, ".", func(name string, entry fs.DirEntry, err error) error {
		if err != nil || entry.IsDir() {
			return err
		}
		text, err := fs.ReadFile(chart, name)
		if err != nil {
			return err
		}

		if name == "values.yaml" {
			if !localImage.Match(text) {
				return fmt.Errorf("%s does not match %#q", name, localImage)
			}
			text = localImage.ReplaceAllLiteral(text, []byte("  repository: "+o.release.image()))
		}
		return t.write(name, string(text), 0o644)
	})
}

// publishRelease pushes the image and the chart, and creates the GitHub release with files. The release comes last, so
// a failed run announces nothing and can be repeated. docker, helm and gh must be logged in.
func (o options) publishRelease(ctx context.Context, files []string) error {
	r := o.release
	home := "https://github.com/" + r.repository
	image := r.image() + ":" + r.version()
	charts := "oci://" + r.image() + "/charts"
	notes := fmt.Sprintf("See the [changelog](%s/blob/%s/CHANGELOG.md).\n\n- Image: `%s`\n- Chart: `%s/understudy`",
		home, r.tag, image, charts)

	// The Containerfile runs no commands, so other architectures need no emulator.
	pushImage := []string{
		"docker", "buildx", "build", "--push",
		"--platform", "linux/amd64,linux/arm64",
		"--tag", image,
		"--label", "org.opencontainers.image.source=" + home,
		"--build-arg", "VERSION=" + r.version(),
		"--file", "deploy/container/Containerfile",
		o.out,
	}
	pushChart := []string{"helm", "push", filepath.Join(o.out, r.chartFile()), charts}
	create := []string{
		"gh", "release", "create", r.tag, "--verify-tag",
		"--repo", r.repository,
		"--title", r.version(),
		"--notes", notes,
	}

	for _, args := range [][]string{pushImage, pushChart, append(create, files...)} {
		if err := o.command(ctx, args[0], args[1:]...).Run(); err != nil {
			return fmt.Errorf("publish with %s: %w", args[0], err)
		}
	}
	return nil
}
