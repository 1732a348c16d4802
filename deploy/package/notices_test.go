package main

import (
	"debug/buildinfo"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/testkit/testsize"
)

// treeOf returns a directory with the given files, by name.
func treeOf(t *testing.T, files map[string]string) string {
	t.Helper()
	dir := t.TempDir()
	for name, text := range files {
		require.NoError(t, tree(dir).write(name, text, 0o644))
	}
	return dir
}

func TestNotices_CoverPackageAndItsParents(t *testing.T) {
	dir := treeOf(t, map[string]string{
		"LICENSE.md":       "root",
		"NOTICES.txt":      "notice",
		"README":           "unrelated",
		"a/COPYING":        "parent",
		"a/b/LICENSE_list": "own",
		"a/b/notice.go":    "code",
		"unlinked/LICENSE": "unlinked",
	})

	got := notices{}
	require.NoError(t, got.addPackage(linkedPackage{dir + "/a/b", &linkedModule{Path: "m", Version: "v1", Dir: dir}}))
	require.Equal(t, notices{
		"m@v1/LICENSE.md":       "root",
		"m@v1/NOTICES.txt":      "notice",
		"m@v1/a/COPYING":        "parent",
		"m@v1/a/b/LICENSE_list": "own",
	}, got)
}

func TestNotices_RequireLicenseInModuleRoot(t *testing.T) {
	for name, text := range map[string]string{
		"LICENSE":        " \n",
		"NOTICE":         "not a license",
		"license.go":     "code",
		"license/README": "a directory",
		"a/LICENSE":      "covers only one package",
	} {
		dir := treeOf(t, map[string]string{name: text, "a/a.go": ""})
		err := notices{}.addPackage(linkedPackage{dir + "/a", &linkedModule{Dir: dir}})
		require.ErrorContains(t, err, "no license file", name)
	}
}

// Each platform links another module without a license.
func TestBuild_FailsWithoutLicense(t *testing.T) {
	testsize.FullOnly(t)
	files := map[string]string{"LICENSE": "ours", "go.mod": "module ours\ngo 1.27\n"}
	for _, goos := range []string{"linux", "darwin"} {
		module := goos + ".example"
		files["go.mod"] += "require " + module + " v1.0.0\nreplace " + module + " => ./" + goos + "\n"
		files[goos+"/go.mod"] = "module " + module
		files[goos+"/lib.go"] = "package lib"
		for _, pkg := range programs {
			files[pkg+"/main_"+goos+".go"] = `package main; import _ "` + module + `"`
		}
	}
	o := options{root: treeOf(t, files), version: "1.2.3", out: t.TempDir(), arch: []string{"amd64"}}

	_, err := o.build(t.Context())
	require.ErrorContains(t, err, "linux.example: no license file")

	o.arch = nil
	o.release.tag = "v1.2.3"
	_, err = o.build(t.Context())
	require.ErrorContains(t, err, "darwin.example: no license file")
	require.Empty(t, run(t, o.out, "ls"))
}

// notices compares the copyright file with the modules that the linker recorded in the binaries.
func (u unpacked) notices(t *testing.T) {
	text := u.read(t, "usr/share/doc/understudy/copyright")
	requireText := func(want string) {
		t.Helper()
		require.Positive(t, strings.Count(text, want), "the copyright file lacks %q", want) // too long to print
	}

	for name := range programs {
		info, err := buildinfo.ReadFile(filepath.Join(u.dir, "usr/bin", name))
		require.NoError(t, err)
		require.NotEmpty(t, info.Deps)
		for _, module := range info.Deps {
			requireText("\n" + module.Path + "@" + module.Version + "/")
		}
	}
	for _, file := range []string{"LICENSE", "pkg/redis/lua/NOTICE"} {
		requireText(unpacked{"../.."}.read(t, file))
	}

	goroot := strings.TrimSpace(run(t, "", "go", "env", "GOROOT"))
	for _, name := range []string{"LICENSE", "PATENTS"} {
		requireText("Go runtime and standard library: " + name)
		if original, err := os.ReadFile(filepath.Join(goroot, name)); err == nil {
			require.Equal(t, string(original), source("go-license/"+name), "copy it from GOROOT")
		}
	}
}
