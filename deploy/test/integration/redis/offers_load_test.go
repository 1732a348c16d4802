package redis

import (
	"cmp"
	"context"
	"fmt"
	"math/rand/v2"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/sys/wake"
)

const (
	// maxUnanswered limits the commands that a stream has sent ahead of their replies.
	maxUnanswered = 24
	// streamTick is the unit of a stream's pauses. Streams often send at the same instant, so their offers share requests.
	streamTick = offerRoundTrip / 8
)

// streamedCommand is a command of a [streamLoad].
type streamedCommand struct {
	words []string
	// apply runs it on the model, and returns the correct reply. Where several are correct, it returns reply if that is one.
	apply func(reply string) string
}

// streamModel is the state of the keys that only one connection uses.
type streamModel struct {
	count int
	text  string
	list  []string
}

// streamLoad sends commands on several connections without waiting for replies. It compares each reply with that of running the
// connection's commands once and in order. All connections also share a counter, which must be linearizable.
type streamLoad struct {
	cancel  context.CancelFunc
	streams sync.WaitGroup

	mayReject atomic.Bool // a command may fail, without effect, because a disk is full
	answered  atomic.Int64
	resume    atomic.Pointer[time.Time] // nothing is sent before then

	mu         sync.Mutex // guards the fields below
	highest    int        // of the shared counter's replies
	issued     map[int]bool
	violations []string
}

func startStreamLoad(c offerCluster, seed uint64, streams int) *streamLoad {
	ctx, cancel := context.WithCancel(c.T.Context())
	l := &streamLoad{cancel: cancel, issued: map[int]bool{}}
	l.resume.Store(new(time.Now()))
	c.T.Cleanup(l.stop)

	for i := range streams {
		client := c.proxies[i%len(c.proxies)].Redis()
		sent := make(chan streamedCommand, maxUnanswered)
		l.streams.Go(func() { l.send(ctx, client, fmt.Sprint("stream", i), rand.New(rand.NewPCG(seed, uint64(i+1))), sent) })
		l.streams.Go(func() { l.check(client, sent) })
	}
	return l
}

// idle waits for d without sending commands, which would take most of the CPU time.
func (l *streamLoad) idle(d time.Duration) {
	l.resume.Store(new(time.Now().Add(d)))
	time.Sleep(d)
}

// stop waits for all replies. The results can then be read without the mutex.
func (l *streamLoad) stop() {
	l.cancel()
	l.streams.Wait()
}

func (l *streamLoad) send(ctx context.Context, client framework.RedisClient, name string, rng *rand.Rand, sent chan<- streamedCommand) {
	defer close(sent)
	model := &streamModel{}
	for serial := 0; ; serial++ {
		pause := time.Duration(1+rng.IntN(3)) * streamTick
		if rng.IntN(12) == 0 { // The next offer begins a sequence.
			pause += 2 * offerRoundTrip
		}
		if wake.Sleep(ctx, pause) != nil || wake.Sleep(ctx, time.Until(*l.resume.Load())) != nil {
			return
		}

		command := l.newCommand(model, name, strconv.Itoa(serial), rng)
		sent <- command
		client.Send(command.words)
	}
}

func (l *streamLoad) check(client framework.RedisClient, sent <-chan streamedCommand) {
	var history []string
	isBroken := false
	for command := range sent {
		_ = client.Conn.SetReadDeadline(time.Now().Add(time.Minute))
		reply := client.Read()
		l.answered.Add(1)
		history = append(history[max(0, len(history)-10):], fmt.Sprintf("%s %q: %s", time.Now().Format(time.StampMicro), command.words, reply))
		if isBroken || (l.mayReject.Load() && strings.HasPrefix(reply, "-UNAVAILABLE the disk of ")) {
			continue
		}

		l.mu.Lock()
		if want := command.apply(reply); reply != want {
			l.violations = append(l.violations, fmt.Sprintf("want %s as the last reply of:\n%s", want, strings.Join(history, "\n")))
			isBroken = true
		}
		l.mu.Unlock()
	}
}

// newCommand returns a random command on the keys of a stream. Many write nothing in some states, and so may get no record.
func (l *streamLoad) newCommand(m *streamModel, name, value string, rng *rand.Rand) streamedCommand {
	const (
		// The second key is often due, so an expiry record precedes the request.
		script = `redis.call('INCR', KEYS[2]); redis.call('PEXPIRE', KEYS[2], 1); return redis.call('INCR', KEYS[1])`
		// The primary must undo this one, because only a proxy can run INFO.
		declinedScript = `local n = redis.call('INCR', KEYS[1]); redis.call('INFO', 'server'); return n`
	)
	count, text, list := name+":count", name+":text", name+":list"
	command := func(apply func() string, words ...string) streamedCommand {
		return streamedCommand{words, func(string) string { return apply() }}
	}
	increment := func() string {
		m.count++
		return strconv.Itoa(m.count)
	}
	replace := func(next string) func() string {
		return func() (old string) {
			old, m.text = cmp.Or(m.text, "nil"), next
			return old
		}
	}

	switch n := rng.IntN(100); {
	case n < 1:
		return command(increment, "EVAL", declinedScript, "1", count)
	case n < 10:
		return command(increment, "EVAL", script, "2", count, "volatile")
	case n < 20:
		return command(increment, "INCR", count)
	case n < 30:
		return command(replace(value), "SET", text, value, "GET")
	case n < 45:
		return command(replace(""), "GETDEL", text)
	case n < 55:
		return command(func() string { return cmp.Or(m.text, "nil") }, "GET", text)
	case n < 68:
		return command(func() string {
			m.list = append(m.list, value)
			return strconv.Itoa(len(m.list))
		}, "RPUSH", list, value)
	case n < 90:
		return command(func() (first string) {
			if len(m.list) == 0 {
				return "nil"
			}
			first, m.list = m.list[0], m.list[1:]
			return first
		}, "LPOP", list)
	case n < 95:
		return l.sharedCommand("INCR")
	}
	return l.sharedCommand("GET")
}

// sharedCommand returns an INCR or GET of the shared counter, which must see all that have been answered by now.
func (l *streamLoad) sharedCommand(name string) streamedCommand {
	l.mu.Lock()
	floor := l.highest
	l.mu.Unlock()

	return streamedCommand{[]string{name, "shared"}, func(reply string) string {
		n, _ := strconv.Atoi(reply) // A missing key counts as 0.
		if framework.IsRedisError(reply) || n < floor || (name == "INCR" && (n == floor || l.issued[n])) {
			return fmt.Sprint("a count that follows ", floor)
		}

		l.highest = max(l.highest, n)
		if name == "INCR" {
			l.issued[n] = true
		}
		return reply
	}}
}
