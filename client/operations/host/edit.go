package host

import (
	"errors"
	"io/fs"
	"os"

	"understudy.example/client/internal/safepath"
)

// EditFile changes a user's file in place, so that it keeps its owner, mode and ACL. It creates a missing file.
func (c *Changes) EditFile(name string, edit func(text string) string) error {
	file := c.Path(name)
	f, err := safepath.OpenFile(file, os.O_RDWR, 0)
	if errors.Is(err, fs.ErrNotExist) {
		return c.WriteFile(name, edit(""), 0o644)
	}
	if err != nil {
		return err
	}
	c.open = append(c.open, f)

	text, err := safepath.ReadAll(f)
	if err != nil {
		return err
	}
	before, after := string(text), edit(string(text))
	if before == after {
		return nil
	}

	c.files = append(c.files, func() error { return rewrite(f, after, before) })
	return rewrite(f, before, after)
}

// rewrite changes the contents of f. It skips the common prefix, so that a crash during an append cannot corrupt that.
func rewrite(f *os.File, before, after string) error {
	same := 0
	for same < min(len(before), len(after)) && before[same] == after[same] {
		same++
	}

	if _, err := f.WriteAt([]byte(after[same:]), int64(same)); err != nil {
		return err
	}
	return errors.Join(f.Truncate(int64(len(after))), f.Sync())
}
