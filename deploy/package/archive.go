package main

import (
	"archive/tar"
	"bytes"
	"compress/gzip"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"time"
)

// archive writes the files of a tree below the directory name of a .tar.gz. They belong to root, and
// were changed at the time made.
func archive(file string, t tree, name string, made time.Time) (err error) {
	out, err := os.Create(file)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, out.Close()) }()
	zip := gzip.NewWriter(out)
	all := tar.NewWriter(zip)
	err = filepath.WalkDir(string(t), func(path string, d fs.DirEntry, err error) error { // in lexical order
		if err != nil || d.IsDir() {
			return err
		}
		within, err := filepath.Rel(string(t), path)
		if err != nil {
			return err
		}
		info, err := d.Info()
		if err != nil {
			return err
		}
		h := &tar.Header{Name: filepath.Join(name, within), Mode: int64(info.Mode().Perm()), Size: info.Size(), ModTime: made, Format: tar.FormatUSTAR}
		if err := all.WriteHeader(h); err != nil {
			return err
		}
		return copyFile(all, path)
	})
	return errors.Join(err, all.Close(), zip.Close())
}

func copyFile(to io.Writer, path string) error {
	f, err := os.Open(path)
	if err != nil {
		return err
	}
	defer f.Close()
	_, err = io.Copy(to, f)
	return err
}

// writeSums writes SHA256SUMS for sha256sum -c.
func writeSums(dir string, files []string) (string, error) {
	var text bytes.Buffer
	for _, file := range files {
		sum := sha256.New()
		if err := copyFile(sum, file); err != nil {
			return "", err
		}
		fmt.Fprintf(&text, "%x  %s\n", sum.Sum(nil), filepath.Base(file))
	}
	sums := filepath.Join(dir, "SHA256SUMS")
	return sums, os.WriteFile(sums, text.Bytes(), 0o644)
}
