package main

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/testkit/testsize"
)

// fakeRelease returns the options of a release without the Linux packages, which TestPackages_BuildAndInstall covers.
// It replaces the compiler with a script that writes its target platform, and returns the directory for more such fakes.
func fakeRelease(t *testing.T, args ...string) (options, tree) {
	t.Helper()
	o, err := parseOptions(append(args, "-tag", "v"+lastRelease, "-repository", "Acme/Store", "-out", t.TempDir()))
	require.NoError(t, err)
	require.Equal(t, []string{"amd64", "arm64", "armhf"}, o.arch)
	o.root = "../.."
	o.arch = nil

	fakes := tree(t.TempDir())
	compiler := `#!/bin/sh
if [ "$1" = list ]; then
  echo '{"Dir": "../..", "Module": {"Dir": "../..", "Path": "'$GOOS/$GOARCH'", "Version": "v1"}}'
  exit
fi
while [ "$1" != -o ]; do shift; done
echo $3 $GOOS $GOARCH >"$2"
`
	require.NoError(t, fakes.write("go", compiler, 0o755))
	t.Setenv("PATH", string(fakes)+":"+os.Getenv("PATH"))
	return o, fakes
}

// fakePublishers replaces the programs that publish with scripts that save their arguments in PROGRAM.args.
func fakePublishers(t *testing.T, fakes tree) {
	t.Helper()
	for _, program := range []string{"docker", "helm", "gh"} {
		require.NoError(t, fakes.write(program, "#!/bin/sh\necho \"$*\" >\"$0.args\"\n", 0o755))
	}
}

func TestRelease_PublishesToItsRepository(t *testing.T) {
	o, fakes := fakeRelease(t, "-publish")
	fakePublishers(t, fakes)
	files, err := o.run(t.Context())
	require.NoError(t, err)

	sums := run(t, o.out, "cat", "SHA256SUMS")
	for _, arch := range []string{"amd64", "arm64"} {
		name := "understudy_" + lastRelease + "_darwin_" + arch
		require.Equal(t, "./client darwin "+arch+"\n", run(t, o.out, "tar", "xzOf", name+".tar.gz", name+"/understudy"))
		require.Contains(t, run(t, o.out, "tar", "xzOf", name+".tar.gz", name+"/LICENSE"), "darwin/"+arch+"@v1/LICENSE")
		require.Contains(t, sums, name)
	}
	chart := "understudy-" + lastRelease + ".tgz"
	require.Contains(t, sums, chart)

	args := func(program string) string { return run(t, string(fakes), "cat", program+".args") }
	require.Contains(t, args("docker"), "--platform linux/amd64,linux/arm64 --tag ghcr.io/acme/store:"+lastRelease)
	require.Equal(t, "push "+filepath.Join(o.out, chart)+" oci://ghcr.io/acme/store/charts\n", args("helm"))
	require.Contains(t, args("gh"), "create v"+lastRelease+" --verify-tag --repo Acme/Store")
	require.Contains(t, args("gh"), strings.Join(files, " "))
	require.Contains(t, files, filepath.Join(o.out, "SHA256SUMS"))
}

func TestRelease_PublishesOnlyOnRequest(t *testing.T) {
	o, fakes := fakeRelease(t)
	fakePublishers(t, fakes)

	_, err := o.run(t.Context())
	require.NoError(t, err)
	require.NoFileExists(t, filepath.Join(string(fakes), "docker.args"))
}

func TestRelease_IsNotCreatedAfterFailedPush(t *testing.T) {
	o, fakes := fakeRelease(t, "-publish")
	fakePublishers(t, fakes)
	require.NoError(t, fakes.write("helm", "#!/bin/sh\nexit 1\n", 0o755))

	_, err := o.run(t.Context())
	require.ErrorContains(t, err, "publish with helm")
	require.NoFileExists(t, filepath.Join(string(fakes), "gh.args"))
}

func TestRelease_ChartUsesPublishedImage(t *testing.T) {
	testsize.FullOnly(t)
	requireProgram(t, "helm", "none, but conda-forge has kubernetes-helm")
	o, _ := fakeRelease(t)
	_, err := o.build(t.Context())
	require.NoError(t, err)

	manifests := run(t, o.out, "helm", "template", o.release.chartFile())
	require.Contains(t, manifests, `image: "ghcr.io/acme/store:`+lastRelease+`"`)
	require.NotContains(t, manifests, "localhost/understudy")
}

func TestRelease_RejectsMistakes(t *testing.T) {
	// Only the changelog is ready for 1.2.3.
	root := t.TempDir()
	require.NoError(t, tree(root).write("CHANGELOG.md", "# Changelog\n\n## 1.2.3\n", 0o644))
	require.NoError(t, tree(root).write("deploy/helm/Chart.yaml", "name: understudy\nversion: 1.2.2\n", 0o644))

	for args, want := range map[string]string{
		"-publish":                        "need -tag",
		"-repository a/b":                 "need -tag",
		"-tag v1.2.3 -version 1.2.4":      "omit -version and -arch",
		"-tag v1.2.3 -arch amd64":         "omit -version and -arch",
		"-tag v1.2.3":                     "OWNER/NAME",
		"-tag v1.2.3 -repository a/.b":    "OWNER/NAME",
		"-tag v1.2.3-rc1 -repository a/b": "the form v1.2.3",
		"-tag v99.0.0 -repository a/b":    "CHANGELOG.md lacks `## 99.0.0`",
		"-tag v1.2.3 -repository a/b":     "Chart.yaml lacks `version: 1.2.3`",
	} {
		t.Run(args, func(t *testing.T) {
			o, err := parseOptions(strings.Fields(args))
			if err == nil {
				err = o.release.check(root)
			}
			require.ErrorContains(t, err, want)
		})
	}
}
