package bucket

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"net/http"
	"net/http/httptrace"
	"sync"
	"time"

	"understudy.example/pkg/sys/wake"
)

const (
	// headStart is the least time between the head of the slow write and the fast write.
	headStart = 200 * time.Millisecond
	// lockDelay is the least time for which the body of the slow write then waits for the answer to the fast one.
	lockDelay = 400 * time.Millisecond
	// writeInterval is the time between two writes to a store that has asked for fewer. Some allow one a second.
	writeInterval = 1100 * time.Millisecond
	// removeTimeout bounds the removal of the object.
	removeTimeout = writeInterval + time.Second
)

var (
	errRejected = errors.New("the store rejected a write with a matching ETag: if this recurs, use another store")
	errStale    = errors.New("the store returned stale data after a write: remove any cache in front of it")
)

// Test uses the object at url to find out whether the store applies conditions atomically. flaw says how it breaks
// them. After an error, that is not known. Test removes the object if the key may, and if ctx leaves time for it.
//
// It has connections of its own. So the one that Read and Write keep open stays free, and a take needs no handshake.
//
// A successful test also selects the form of If-Match for later writes, so a client serves one store at a time.
func (c *Client) Test(ctx context.Context, url string) (flaw string, err error) {
	t := conformanceTest{client: New(c.opts), url: url}
	defer t.client.Close()
	t.client.unquoted.Store(c.unquoted.Load())
	err = t.run(ctx)
	t.remove(ctx)
	if t.flaw != "" {
		return t.flaw + ": use another store", nil
	}
	if err == nil {
		c.unquoted.Store(t.client.unquoted.Load())
	}
	return "", err
}

// conformanceTest is one test of a store.
//
// A flaw stops a monitor from taking the vote, so it needs proof: the store has confirmed a write that it had to
// refuse. Each write has new content, so an ETag never returns. A pass needs proof too: each write that had to lose
// was refused. All else is an error, such as a lost answer, or another test that uses the same object.
type conformanceTest struct {
	client *Client
	url    string

	etag        string        // of the newest write that has succeeded
	flaw        string        // the last that was found; each step describes a store better than those before it
	isThrottled bool          // the store has asked for fewer requests
	wroteAt     time.Time     // when the last write, or a part of it, was sent
	took        time.Duration // how long the last write outside the race has taken
}

// run makes the requests. There are few, because a slow store must pass within the time of an order.
func (t *conformanceTest) run(ctx context.Context) error {
	before, err := t.read(ctx) // It also shows whether the key may learn that an object is missing.
	if err != nil {
		return err
	}
	err = t.withEitherQuoting(func() error {
		if isWritten, err := t.write(ctx, before); !isWritten {
			return cmp.Or(err, errRejected)
		}
		return nil
	})
	if err != nil {
		return err
	}
	if err := t.expectRejection(ctx, "", "the store ignores If-None-Match"); err != nil {
		return err
	}
	old := t.etag
	if err := t.withEitherQuoting(func() error { return t.raceUntilDecided(ctx) }); err != nil {
		return err
	}
	// A monitor takes its conditions from reads, and this test from the answers to writes. The two must agree.
	if now, err := t.read(ctx); t.flaw == "" && now != t.etag {
		return cmp.Or(err, errStale)
	}
	return t.expectRejection(ctx, old, "the store ignores If-Match")
}

// withEitherQuoting runs step. If the store rejects the current ETag, it retries once with the other form of If-Match,
// which the rest of the test then verifies.
func (t *conformanceTest) withEitherQuoting(step func() error) error {
	if err := step(); !errors.Is(err, errRejected) {
		return err
	}
	t.client.unquoted.Store(!t.client.unquoted.Load())
	t.dropConnection()
	return step()
}

// expectRejection writes on a condition that does not hold, and notes a flaw if the store confirms that twice. Once is no
// proof: a late request of the test before may just have deleted the object, and some stores then accept any condition.
func (t *conformanceTest) expectRejection(ctx context.Context, etag, flaw string) error {
	for range 2 {
		if isWritten, err := t.write(ctx, etag); !isWritten {
			return err
		}
	}
	t.flaw = flaw
	return nil
}

// read returns the ETag of the object, or "" if there is none. It repeats a request that was throttled.
func (t *conformanceTest) read(ctx context.Context) (etag string, err error) {
	for {
		a, err := t.client.do(ctx, request{method: http.MethodGet, url: t.url})
		switch {
		case err != nil || a.isMissing():
			return "", err
		case a.isSuccess():
			return a.etag(), nil
		case !a.isThrottled() || wake.Sleep(ctx, writeInterval) != nil:
			return "", a.err()
		}
	}
}

// newWrite returns a write of new content on a condition.
func (t *conformanceTest) newWrite(etag string) request {
	return request{method: http.MethodPut, url: t.url, etag: etag, data: []byte(rand.Text())}
}

// pace waits until the next write is due. If ctx ends first, that write reports it.
func (t *conformanceTest) pace(ctx context.Context) {
	if t.isThrottled {
		_ = wake.Sleep(ctx, time.Until(t.wroteAt.Add(writeInterval)))
	}
	t.wroteAt = time.Now()
}

// write makes writes on a condition, until the store has evaluated that.
func (t *conformanceTest) write(ctx context.Context, etag string) (isWritten bool, err error) {
	var busy error
	for {
		t.pace(ctx)
		a, err := t.client.do(ctx, t.newWrite(etag))
		t.took = time.Since(t.wroteAt)
		if !a.isSuccess() {
			t.dropConnection()
		}
		switch {
		case err != nil:
			return false, cmp.Or(busy, err)
		case a.isSuccess():
			t.etag = a.etag()
			return true, nil
		case a.isThrottled(), a.status == http.StatusConflict:
			t.isThrottled, busy = true, a.err()
		case a.isRejection():
			return false, nil
		default:
			return false, a.err()
		}
	}
}

// dropConnection is called between a write that has not succeeded and the next write. MinIO closes the connection
// after a refusal, and does not say so in its answer. A read would be repeated on a new one, but a write would fail.
func (t *conformanceTest) dropConnection() { t.client.Close() }

// raceUntilDecided repeats the race until its result says something about the store's conditions.
func (t *conformanceTest) raceUntilDecided(ctx context.Context) error {
	var busy error
	for {
		slow, fast, err := t.race(ctx)
		if err != nil {
			return cmp.Or(busy, err)
		}
		winner, loser := slow, fast
		if fast.isSuccess() {
			winner, loser = fast, slow
		}
		if winner.isSuccess() {
			t.etag = winner.etag()
		}
		switch {
		case loser.isSuccess():
			t.flaw = "the store accepted two writes conditional on the same ETag"
			return nil
		case winner.isSuccess() && loser.isRejection():
			return nil
		case t.isThrottled && slow.isSuccess() && fast.status == http.StatusTooManyRequests:
			return nil // The writes were far enough apart, so the store allows only one at a time.
		case loser.isThrottled(), loser.status == http.StatusConflict:
			t.isThrottled, busy = true, loser.err()
		case winner.isThrottled(), winner.status == http.StatusConflict:
			t.isThrottled, busy = true, winner.err()
		case !loser.isRejection():
			return loser.err()
		case !winner.isRejection():
			return winner.err()
		default:
			return errRejected
		}
		t.dropConnection()
	}
}

// race sends two writes on the present ETag. The fast one is sent between the head and the body of the slow one. A
// store that checks the condition when a head arrives, and not again when it stores the body, confirms both.
//
// Each wait begins when the bytes before it are sent. So a slow handshake cannot change the order. The body waits for
// the answer to the fast write, but not for long: a good store may lock the object when the head arrives, and answers
// the fast write only after the slow one. The waits grow with the time that the store needs for a write.
func (t *conformanceTest) race(ctx context.Context) (slow, fast response, err error) {
	var writes sync.WaitGroup
	ctx, cancel := context.WithCancel(ctx) // A store may answer the slow write without its body, which then still waits.
	defer cancel()
	headSent, fastSent, fastEnded, release := wake.NewNotifier(), wake.NewNotifier(), wake.NewNotifier(), wake.NewNotifier()

	var slowErr, fastErr error
	held := t.newWrite(t.etag)
	held.beforeBody = func() error {
		headSent.Notify()
		select {
		case <-release:
			return nil
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	t.pace(ctx)
	writes.Go(func() {
		defer headSent.Notify()
		slow, slowErr = t.client.do(ctx, held)
	})
	<-headSent
	t.wroteAt = time.Now()
	_ = wake.Sleep(ctx, max(headStart, t.took/2)) // The fast write reports the end of ctx.

	t.pace(ctx)
	writes.Go(func() {
		defer fastEnded.Notify()
		defer fastSent.Notify()
		trace := &httptrace.ClientTrace{WroteRequest: func(httptrace.WroteRequestInfo) { fastSent.Notify() }}
		fast, fastErr = t.client.do(httptrace.WithClientTrace(ctx, trace), t.newWrite(held.etag))
	})
	<-fastSent
	t.wroteAt = time.Now()
	select {
	case <-fastEnded:
	case <-time.After(max(lockDelay, t.took)):
	}

	t.pace(ctx)
	release.Notify()
	writes.Wait()
	return slow, fast, cmp.Or(slowErr, fastErr)
}

// remove deletes the object, if the test has written it. The key need not have that right.
func (t *conformanceTest) remove(ctx context.Context) {
	if t.etag == "" {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, removeTimeout)
	defer cancel()
	t.pace(ctx)
	_, _ = t.client.do(ctx, request{method: http.MethodDelete, url: t.url})
}
