package offer

import (
	"math"
	"slices"
	"time"

	"github.com/rs/zerolog"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/resp"
)

// MaxVerdictBytes limits the encoded results of all offers in one request, which the deduplication cache must keep.
const MaxVerdictBytes = 256 << 10

// Verdict is the primary's answer to an offer: the results of its first programs, and why the others have had no effect.
type Verdict struct {
	Results []Result
	Reason  Reason
}

// Result is an [executor.Result] with what only the primary could measure.
type Result struct {
	executor.Result
	Change  executor.SizeChange
	Elapsed time.Duration // 0 for a program that has done little work
	Slowest int           // the index of the call that has done the most
}

// Reason tells why a program has not run. Its values are stored in records, so they must not change.
type Reason byte

// The reasons.
const (
	Unavailable    Reason = iota // the primary runs no offers at present, or none of this release
	Complete                     // all programs have run
	BrokenSequence               // the previous offer has not run completely
	RequestFull                  // earlier programs have used up the request's limits
	MetIntent                    // a program in a proxy has an intent on a key that it writes, or holds the write lock
	UnknownScript                // the offer must carry the script's text
	OverBudget                   // it needs too much work or memory
	NeedsProxy                   // it needs the proxy's state or a large value, has too large a result, or has failed
	Rejected                     // the map does not accept the request's writes
	Panicked                     // the request has met a bug
	LargeReply                   // it returns much more than it changes, and a record would store its reply

	numReasons
)

// Reasons iterates over all reasons.
func Reasons(yield func(Reason) bool) {
	for r := Reason(0); r < numReasons && yield(r); {
		r++
	}
}

// String returns the label of r in metrics.
func (r Reason) String() string {
	return [numReasons]string{
		"unavailable", "complete", "broken_chain", "request_full", "reserved", "unknown_script", "over_budget", "needs_proxy",
		"rejected", "panicked", "large_reply",
	}[r]
}

// IsTemporary reports whether the program should be offered again. Otherwise it is declined, and runs in the proxy.
func (r Reason) IsTemporary() bool {
	return r == BrokenSequence || r == RequestFull || r == MetIntent || r == UnknownScript
}

// VerdictBuilder encodes a verdict while its programs run. The zero value has no results.
type VerdictBuilder struct{ results []byte }

// Size returns what the results count toward [MaxVerdictBytes].
func (b *VerdictBuilder) Size() int { return len(b.results) }

// With returns the verdict with a further result, and reports whether that can be encoded. b remains valid until the
// returned builder is extended.
func (b *VerdictBuilder) With(result *Result) (_ VerdictBuilder, ok bool) {
	w := writer{bytes: b.results}
	w.result(result)
	return VerdictBuilder{w.bytes}, !w.isInvalid && len(result.Evictions) == 0 && !result.WritesLarge
}

// Finish returns the encoded verdict.
func (b *VerdictBuilder) Finish(reason Reason) string {
	return string(rune(reason)) + string(b.results)
}

// The optional parts of a result. Most have none, and each verdict is stored on both disks.
const (
	hasPops = 1 << iota
	hasLookups
	hasChange
	hasPutBack
	hasWait
	hasNotes // polls or log lines
	hasCost
)

func (r *Result) parts() (parts uint64) {
	for i, isPresent := range [...]bool{
		r.Pops,
		r.Lookups != executor.Lookups{},
		r.Change != executor.SizeChange{},
		r.PutBack != nil,
		r.Wait != nil,
		len(r.Polls)+len(r.Logs) > 0,
		r.Elapsed != 0,
	} {
		if isPresent {
			parts |= 1 << i
		}
	}
	return parts
}

func (w *writer) result(r *Result) {
	parts := r.parts()
	w.number(parts)
	w.reply(r.Reply, 1)

	if parts&hasLookups != 0 {
		w.number(uint64(r.Lookups.Hits))
		w.number(uint64(r.Lookups.Misses))
	}
	if parts&hasChange != 0 {
		w.number(uint64(r.Change.Removed))
		w.number(uint64(r.Change.Added))
		w.flag(r.Change.ShortensList)
		w.flag(r.Change.StoresString)
	}
	if parts&hasPutBack != 0 {
		w.putBack(r.PutBack, r.Reply)
	}
	if parts&hasWait != 0 {
		w.wait(r.Wait)
	}
	if parts&hasNotes != 0 {
		w.notes(r.Polls, r.Logs)
	}
	if parts&hasCost != 0 {
		w.number(uint64(r.Elapsed))
		w.count(r.Slowest)
	}
}

// putBack refers to the elements in the reply instead of repeating them, or every job would be stored a third time.
func (w *writer) putBack(b *executor.PutBack, reply resp.Reply) {
	positions := map[string]int{}
	for i, text := range appendStrings(nil, reply) {
		positions[text] = i + 1
	}

	w.count(len(b.Args))
	for _, arg := range b.Args {
		if w.count(positions[arg]); positions[arg] == 0 {
			w.text(arg)
		}
	}

	w.count(int(b.Database))
	w.number(uint64(b.Expiry.TTL))
	w.number(uint64(b.Expiry.UnixMilli))
	w.number(uint64(b.Expiry.Deadline))
	w.number(uint64(b.PoppedAt.UnixMicro()))
}

// appendStrings appends the bulk strings in a reply, at any depth.
func appendStrings(texts []string, r resp.Reply) []string {
	switch r := resp.ToRESP2(r).(type) {
	case string:
		return append(texts, r)
	case []resp.Reply:
		for _, element := range r {
			texts = appendStrings(texts, element)
		}
	}
	return texts
}

func (w *writer) wait(wait *executor.Wait) {
	w.texts(wait.Keys)
	w.count(int(wait.Type))
	w.number(uint64(wait.Revision))
	w.number(uint64(wait.Timeout))
	w.texts(wait.Args)
	if w.flag(wait.Group != nil); wait.Group != nil {
		w.text(*wait.Group)
	}
}

func (w *writer) notes(polls []executor.Poll, lines []executor.LogLine) {
	w.count(len(polls))
	for _, p := range polls {
		w.count(int(p.Database))
		w.text(p.Key)
		w.text(p.Group)
		w.text(p.Consumer)
	}

	w.count(len(lines))
	for _, line := range lines {
		w.count(int(line.Level))
		w.text(line.Text)
	}
}

// DecodeVerdict returns the verdict on an offer of that many programs. The result aliases text.
func DecodeVerdict(text string, programs int) (Verdict, error) {
	if text == "" {
		return Verdict{Reason: Unavailable}, nil
	}

	r := newReader(text, len(text)*itemBytes)
	v := Verdict{Reason: Reason(r.Byte())}
	if v.Reason >= numReasons { // It is from a later release, which has run nothing.
		v.Reason = Unavailable
	}
	for r.More() && len(v.Results) < programs {
		v.Results = append(v.Results, r.result())
	}

	if (v.Reason == Complete) != (len(v.Results) == programs) {
		r.Fail("%d results for %d programs, with reason %s", len(v.Results), programs, v.Reason)
	}
	return v, r.End()
}

func (r *reader) result() (result Result) {
	parts := r.Uvarint()
	result.Reply = r.reply(1)
	result.Pops = parts&hasPops != 0

	if parts&hasLookups != 0 {
		result.Lookups = executor.Lookups{Hits: r.amount(), Misses: r.amount()}
	}
	if parts&hasChange != 0 {
		result.Change = executor.SizeChange{Removed: r.amount(), Added: r.amount(), ShortensList: r.flag(), StoresString: r.flag()}
	}
	if parts&hasPutBack != 0 {
		result.PutBack = r.putBack(result.Reply)
	}
	if parts&hasWait != 0 {
		result.Wait = r.wait()
	}
	if parts&hasNotes != 0 {
		result.Polls = readList(r, r.poll)
		result.Logs = readList(r, r.logLine)
	}
	if parts&hasCost != 0 {
		result.Elapsed = time.Duration(r.amount())
		result.Slowest = int(min(r.Uvarint(), MaxBytes))
	}
	return result
}

// amount reads a number that must not be negative.
func (r *reader) amount() int64 { return int64(min(r.Uvarint(), math.MaxInt64)) }

func (r *reader) putBack(reply resp.Reply) *executor.PutBack {
	texts := appendStrings(nil, reply)
	readArg := func() string {
		switch position := r.Uvarint(); {
		case position == 0:
			return r.Text()
		case position <= uint64(len(texts)):
			return texts[position-1]
		}
		r.Fail("reference beyond the reply")
		return ""
	}

	b := &executor.PutBack{
		Args:     readList(r, readArg),
		Database: r.database(),
		Expiry:   executor.Expiry{TTL: r.amount(), UnixMilli: r.amount(), Deadline: r.Instant()},
		PoppedAt: time.UnixMicro(r.amount()),
	}
	if len(b.Args) < 2 || !slices.Contains(executor.PutBackCommands, b.Args[0]) {
		r.Fail("invalid command to put elements back")
	}
	return b
}

func (r *reader) wait() *executor.Wait {
	wait := &executor.Wait{
		Keys:     r.texts(),
		Type:     collection.Type(r.Uvarint()),
		Revision: kv.Revision(r.Uvarint()),
		Timeout:  time.Duration(r.amount()),
		Args:     r.texts(),
	}
	if r.flag() {
		wait.Group = new(r.Text())
	}
	return wait
}

func (r *reader) poll() executor.Poll {
	return executor.Poll{Database: r.database(), Key: r.Text(), Group: r.Text(), Consumer: r.Text()}
}

func (r *reader) logLine() executor.LogLine {
	return executor.LogLine{Level: zerolog.Level(min(r.Uvarint(), uint64(zerolog.WarnLevel))), Text: r.Text()}
}
