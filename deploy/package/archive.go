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

// writeArchive writes t to a .tar.gz file under the top-level directory name. For reproducibility, all files are owned
// by root and have the modification time modTime.
func writeArchive(file string, t tree, name string, modTime time.Time) (err error) {
	out, err := os.Create(file)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, out.Close()) }()
	zip := gzip.NewWriter(out)
	tw := tar.NewWriter(zip)
	err = filepath.WalkDir(string(t), func(path string, d fs.DirEntry, err error) error { // in lexical order
		if err != nil || d.IsDir() {
			return err
		}
		relative, err := filepath.Rel(string(t), path)
		if err != nil {
			return err
		}
		info, err := d.Info()
		if err != nil {
			return err
		}
		h := &tar.Header{
			Name:    filepath.Join(name, relative),
			Mode:    int64(info.Mode().Perm()),
			Size:    info.Size(),
			ModTime: modTime,
			Format:  tar.FormatUSTAR,
		}
		if err := tw.WriteHeader(h); err != nil {
			return err
		}
		return copyFile(tw, path)
	})
	return errors.Join(err, tw.Close(), zip.Close())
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

// writeSums writes SHA256SUMS to dir in sha256sum format and returns its path.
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
