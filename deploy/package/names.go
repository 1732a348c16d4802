package main

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"go/scanner"
	"go/token"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
)

// The source calls the programs client, monitor and appnode, also in advice such as "see client -status". Installed,
// they have other names. This file puts those names into the texts of the source while it is compiled for a package:
// into string literals, and into embedded files such as the page. The compiler reads the changed files from an
// overlay, so the source stays as it is.
//
// Replacing the names in a program's output would fail: by then advice is mixed with keys, values and reasons, which
// must not change. Passing the names to each message would reach into every package, and a new message could omit it.
//
// A word is taken for a program's name in three places:
//
//   - before a flag, as in "client -status";
//   - in the module client, also before a colon or other words, as in "client: no answer" and "client status";
//   - as the value of a constant programName.
//
// After an article or the like it is an ordinary noun, as in "a client of etcd". A literal that has only the word
// stays too, because it may be part of a format. TestNoMessageKeepsANameOfTheSource finds what these rules miss.

var (
	// sourceName matches a name that is not part of a path, a flag or a longer word.
	sourceName = regexp.MustCompile(`(?:^|[^\w/.-])(client|monitor|appnode)\b`)
	// endsWithArticle lacks "that", because of "the certificate that client -ca prints".
	endsWithArticle = regexp.MustCompile(`(?i)\b(a|another|any|each|every|its|no|one|the|this|your|etcd|Go|HTTP)\s+$`)
	beginsWithFlag  = regexp.MustCompile(`^\s+-([a-z%]|$)`)
	beginsWithWord  = regexp.MustCompile(`^[:\s]`)
)

// installedAdvice replaces the advice that needs the source.
var installedAdvice = strings.NewReplacer(
	"go run ./deploy/local", "understudy-monitor (on a new machine: understudy init, or understudy join)",
)

// installedName returns the name under which the program client, monitor or appnode is installed.
func installedName(name string) string {
	for installed, from := range programs {
		if from == "./"+name {
			return installed
		}
	}
	return name
}

// phrase is a string literal or an embedded file.
type phrase struct {
	text          string
	before, after string // the literals that are joined to this one with +
	inClient      bool   // it is in the module client
	isProgramName bool   // it is the value of a constant programName
	start, end    int    // the offsets of a literal in its file, with the quotes
}

// installed returns the text as an installed program has it.
func (p phrase) installed() string {
	if p.isProgramName {
		return installedName(p.text)
	}
	var out strings.Builder
	done := 0 // p.text[:done] has been written to out.
	for _, match := range sourceName.FindAllStringSubmatchIndex(p.text, -1) {
		start, end := match[2], match[3]
		name, rest := p.text[start:end], p.text[end:]+p.after
		isCommand := beginsWithFlag.MatchString(rest) || (p.inClient && name == "client" && beginsWithWord.MatchString(rest))
		if isCommand && !endsWithArticle.MatchString(p.before+p.text[:start]) {
			out.WriteString(p.text[done:start] + installedName(name))
			done = end
		}
	}
	return installedAdvice.Replace(out.String() + p.text[done:])
}

// sourceFile is a file that is compiled or embedded into a program.
type sourceFile struct {
	path     string // absolute
	content  []byte
	inClient bool
}

// literals returns the string literals of a Go file, in their order.
func (f sourceFile) literals() []phrase {
	var all []phrase
	var s scanner.Scanner
	file := token.NewFileSet().AddFile(f.path, -1, len(f.content))
	s.Init(file, f.content, nil, 0) // The compiler reports errors.
	var previous [2]string          // the last two tokens: an identifier itself, or else its kind
	for pos, kind, word := s.Scan(); kind != token.EOF; pos, kind, word = s.Scan() {
		if kind == token.STRING {
			p := phrase{inClient: f.inClient, start: file.Offset(pos), end: file.Offset(pos) + len(word)}
			p.text, _ = strconv.Unquote(word)
			p.isProgramName = previous == [2]string{"programName", "="}
			if previous == [2]string{token.STRING.String(), "+"} {
				last := &all[len(all)-1]
				p.before, last.after = last.text, p.text
			}
			all = append(all, p)
		}
		if kind != token.IDENT {
			word = kind.String()
		}
		previous = [2]string{previous[1], word}
	}
	return all
}

// installed returns the content of the file for an installed program. All lines keep their numbers.
func (f sourceFile) installed() []byte {
	if filepath.Ext(f.path) != ".go" {
		return []byte(phrase{text: string(f.content), inClient: f.inClient}.installed())
	}
	var out []byte
	done := 0 // f.content[:done] has been copied to out.
	for _, p := range f.literals() {
		text := p.installed()
		if text == p.text {
			continue
		}
		literal := strconv.Quote(text)
		if f.content[p.start] == '`' {
			literal = "`" + text + "`"
		}
		out = append(append(out, f.content[done:p.start]...), literal...)
		done = p.end
	}
	return append(out, f.content[done:]...)
}

// sourceFiles returns the files of this repository that are part of the programs for an architecture.
func (o options) sourceFiles(ctx context.Context, arch string) ([]sourceFile, error) {
	args := []string{"list", "-deps", "-json=Dir,Module,GoFiles,EmbedFiles"}
	for _, from := range programs {
		args = append(args, from)
	}
	list, err := o.goCommand(ctx, arch, args...).Output()
	if err != nil {
		return nil, fmt.Errorf("list the source files: %w", err)
	}
	var files []sourceFile
	for decoder := json.NewDecoder(bytes.NewReader(list)); decoder.More(); {
		var pkg struct {
			Dir                 string
			GoFiles, EmbedFiles []string
			Module              struct {
				Dir  string
				Main bool
			}
		}
		if err := decoder.Decode(&pkg); err != nil {
			return nil, fmt.Errorf("read the list of source files: %w", err)
		}
		if !pkg.Module.Main {
			continue
		}
		for _, name := range append(pkg.GoFiles, pkg.EmbedFiles...) {
			f := sourceFile{path: filepath.Join(pkg.Dir, name), inClient: filepath.Base(pkg.Module.Dir) == "client"}
			if f.content, err = os.ReadFile(f.path); err != nil {
				return nil, err
			}
			files = append(files, f)
		}
	}
	return files, nil
}

// writeOverlay writes the source files that differ in installed programs to dir. It returns the file that lists them
// for go build -overlay.
func (o options) writeOverlay(ctx context.Context, dir, arch string) (string, error) {
	files, err := o.sourceFiles(ctx, arch)
	if err != nil {
		return "", err
	}
	replace := map[string]string{}
	for _, f := range files {
		if content := f.installed(); !bytes.Equal(content, f.content) {
			replace[f.path] = filepath.Join(dir, f.path)
			if err := tree(dir).write(f.path, string(content), 0o644); err != nil {
				return "", err
			}
		}
	}
	list, err := json.Marshal(map[string]any{"Replace": replace})
	if err != nil {
		return "", err
	}
	return filepath.Join(dir, "overlay.json"), tree(dir).write("overlay.json", string(list), 0o644)
}
