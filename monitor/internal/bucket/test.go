package bucket

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"io"
	"time"

	"understudy.example/pkg/sys/wake"
)

const (
	// holdBodyFor is the time between the head and the body of the slow write of a test.
	holdBodyFor = 600 * time.Millisecond
	// headStart is the time between that head and the other write.
	headStart = 200 * time.Millisecond
)

// errInterrupted means that a write with the right condition was refused.
var errInterrupted = errors.New("the store has refused a write with the right ETag")

// Test uses the object at url to find out whether the store applies conditions atomically. flaw says how it breaks
// them. After an error, that is not known.
func (c *Client) Test(ctx context.Context, url string) (flaw string, err error) {
	_, first, err := c.Read(ctx, url)
	if err != nil {
		return "", err
	}
	old, err := c.replace(ctx, url, first)
	if err != nil {
		return "", err
	}
	current, err := c.replace(ctx, url, old)
	if err != nil {
		return "", err
	}
	switch isWritten, err := c.Write(ctx, url, old, []byte(rand.Text())); {
	case err != nil:
		return "", err
	case isWritten:
		return "the store ignores If-Match: use another store", nil
	}
	return c.race(ctx, url, current)
}

// replace writes new content, and returns its ETag.
func (c *Client) replace(ctx context.Context, url, etag string) (string, error) {
	if isWritten, err := c.Write(ctx, url, etag, []byte(rand.Text())); !isWritten {
		return "", cmp.Or(err, errInterrupted)
	}
	_, etag, err := c.Read(ctx, url)
	return etag, err
}

// race sends two writes on one ETag. The second is sent between the head and the body of the first.
func (c *Client) race(ctx context.Context, url, etag string) (flaw string, err error) {
	release, ended := make(chan struct{}), make(chan struct{})
	defer time.AfterFunc(holdBodyFor, func() { close(release) }).Stop()
	var slowWon bool
	var slowErr error
	go func() {
		defer close(ended)
		slowWon, slowErr = c.write(ctx, url, etag, []byte(rand.Text()), release)
	}()
	_ = wake.Sleep(ctx, headStart) // The write below notices the end of ctx.
	fastWon, err := c.Write(ctx, url, etag, []byte(rand.Text()))
	<-ended
	if slowWon && fastWon {
		return "the store lets two writes on one ETag both succeed: use another store", nil
	}
	return "", cmp.Or(err, slowErr)
}

// heldBody is the body of a request. It can be read once release is closed.
type heldBody struct {
	ctx     context.Context
	release <-chan struct{}
	body    io.Reader
}

// Read implements [io.Reader].
func (b heldBody) Read(p []byte) (int, error) {
	select {
	case <-b.release:
		return b.body.Read(p)
	case <-b.ctx.Done():
		return 0, b.ctx.Err()
	}
}
