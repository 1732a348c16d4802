package proxysetup

import (
	"cmp"
	"context"
	"encoding/json"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"understudy.example/client/operations/host"
)

// This file finds the files with which a Compose project is started. Compose reads the override only if it is given no
// list of files, so a relay in the override of any other project would be skipped, and the old Redis would keep running.

// fileList is one way of starting the project.
type fileList struct {
	flags []string // make Compose read these files; nil if it does so by itself
	last  string   // the file that overrides the others

	isDefault bool // Compose is given no list, so last is the override
}

// variablesProbe is a project that makes Compose print two variables, which may come from .env or another file.
const variablesProbe = `name: probe
services: {probe: {image: probe, environment: {files: "${COMPOSE_FILE:-}", separator: "${COMPOSE_PATH_SEPARATOR:-}"}}}
`

// containerFormat makes docker ps print a [composeContainer].
const containerFormat = `{"Project": {{json (.Label "com.docker.compose.project")}}, ` +
	`"Dir": {{json (.Label "com.docker.compose.project.working_dir")}}, ` +
	`"Files": {{json (.Label "com.docker.compose.project.config_files")}}}`

// composeContainer holds the labels in which Compose records how it created a container.
type composeContainer struct {
	Project, Dir string
	Files        string // separated by commas
}

// findFileLists returns the list in COMPOSE_FILE and that of the service's container, or none if the project uses the
// default files. If the two differ, either may be used next.
func (p *session) findFileLists(ctx context.Context, defaults [][]string) (lists []fileList, _ error) {
	listed, err := p.listedFiles(ctx)
	if err != nil {
		return nil, rejectProject(err)
	}
	if len(listed) > 0 {
		lists = append(lists, fileList{last: listed[len(listed)-1]})
	}

	started, err := p.startedFiles(ctx, defaults, len(listed) > 0)
	if err != nil || len(started) == 0 {
		return lists, err
	}

	flags := []string{"--project-directory", "."}
	for _, file := range started {
		if host.Exists(p.machine.Root(), file) {
			flags = append(flags, "-f", p.changes.Path(file))
			continue
		}
		if len(listed) > 0 {
			return lists, nil
		}
		return nil, host.Reject("the container of service %s was started with %s, which does not exist: "+
			"set COMPOSE_FILE to the files with which you will start the project", p.Compose.Service, file)
	}
	return append(lists, fileList{flags: flags, last: started[len(started)-1]}), nil
}

// listedFiles returns the files in COMPOSE_FILE.
func (p *session) listedFiles(ctx context.Context) (files []string, _ error) {
	if !p.Compose.HasFileVariables && !p.projectHas(".env") {
		return nil, nil
	}
	probe, err := p.Compose.config(ctx, variablesProbe, []string{"-f", "-"})
	variables := probe.Services["probe"].Environment
	if err != nil || variables["files"] == "" {
		return nil, err
	}

	list := strings.ReplaceAll(variables["files"], "$$", "$")
	for file := range strings.SplitSeq(list, cmp.Or(variables["separator"], ":")) {
		files = append(files, p.projectPath(file))
	}
	return files, nil
}

// startedFiles returns the files with which the service's container was created, or none if they are among defaults.
func (p *session) startedFiles(ctx context.Context, defaults [][]string, hasList bool) ([]string, error) {
	containers := p.serviceContainers(ctx)
	byProject := p.filesByProject(containers)

	// Compose takes the directory of the first -f for the project's, so such a container may well have been started here.
	if i := slices.IndexFunc(containers, p.isInSubdirectory); i >= 0 && !hasList {
		return nil, host.Reject("a container of service %s was started with %s, so its project may not read this "+
			"directory's override: set COMPOSE_FILE to the files with which you start the project that should use the proxy",
			p.Compose.Service, containers[i].Files)
	}

	hasOwnFiles := func(files []string) bool {
		return !slices.ContainsFunc(defaults, func(list []string) bool { return slices.Equal(list, files) })
	}
	if !slices.ContainsFunc(slices.Collect(maps.Values(byProject)), hasOwnFiles) {
		return nil, nil
	}

	// With -p, a directory can also run another project, such as one for staging, which must not get this relay.
	names := slices.Sorted(maps.Keys(byProject))
	project, err := p.Compose.config(ctx, "", nil)
	if err != nil && len(names) == 1 { // It may load only with -f.
		project.Name = names[0]
	}

	switch files, ok := byProject[project.Name]; {
	case ok && hasOwnFiles(files):
		return files, nil
	case ok || hasList:
		return nil, nil
	}
	return nil, host.Reject("the projects %v were started in this directory, and may not read its override: "+
		"set COMPOSE_PROJECT_NAME and COMPOSE_FILE to the -p and -f of the project that should use the proxy", names)
}

// serviceContainers returns the service's containers in all projects, latest first.
func (p *session) serviceContainers(ctx context.Context) (containers []composeContainer) {
	stdout, stderr, err := p.Compose.Run(ctx, "", "ps", "--all", "--format", containerFormat,
		"--filter", "label=com.docker.compose.service="+p.Compose.Service, "--filter", "label=com.docker.compose.oneoff=False")
	if err != nil { // A machine that is still being prepared needs no Docker engine.
		p.Printf("cannot ask Docker how the project was started, so only COMPOSE_FILE counts: %s", cmp.Or(stderr, err.Error()))
		return nil
	}

	for line := range strings.Lines(stdout) {
		var c composeContainer
		if json.Unmarshal([]byte(line), &c) == nil && c.Files != "" {
			containers = append(containers, c)
		}
	}
	return containers
}

// filesByProject returns the files of the latest container in each project whose directory is this one.
func (p *session) filesByProject(containers []composeContainer) map[string][]string {
	byProject := map[string][]string{}
	for _, c := range containers {
		if byProject[c.Project] != nil || !p.isProjectDir(c.Dir) {
			continue
		}
		for file := range strings.SplitSeq(c.Files, ",") {
			byProject[c.Project] = append(byProject[c.Project], p.projectPath(file))
		}
	}
	return byProject
}

// defaultFileLists returns the lists that a container can have if Compose was given none.
func (p *session) defaultFileLists(override, overrideText string) [][]string {
	i := slices.IndexFunc(composeFiles, p.projectHas)
	if i < 0 {
		return nil
	}

	main := filepath.Join(p.Compose.Dir, composeFiles[i])
	if hasOwnLines(overrideText) {
		return [][]string{{main, override}}
	}
	return [][]string{{main, override}, {main}} // The container may be older than an override that we created.
}

// projectPath returns a file's absolute path, in which the project's directory has its name without links.
func (p *session) projectPath(file string) string {
	if !filepath.IsAbs(file) {
		return filepath.Join(p.Compose.Dir, file)
	}

	file = filepath.Clean(file)
	for dir := filepath.Dir(file); dir != "/"; dir = filepath.Dir(dir) {
		if p.isProjectDir(dir) {
			return filepath.Join(p.Compose.Dir, strings.TrimPrefix(file, dir))
		}
	}
	return file
}

// isInSubdirectory reports whether the directory of a container's project is below this one.
func (p *session) isInSubdirectory(c composeContainer) bool {
	return !p.isProjectDir(c.Dir) && strings.HasPrefix(p.projectPath(c.Dir), strings.TrimSuffix(p.Compose.Dir, "/")+"/")
}

func (p *session) isProjectDir(name string) bool {
	dir, dirErr := os.Stat(p.changes.Path(name))
	project, projectErr := os.Stat(p.changes.Path(p.Compose.Dir))
	return dirErr == nil && projectErr == nil && os.SameFile(dir, project)
}
