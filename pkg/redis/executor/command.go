package executor

import (
	"understudy.example/pkg/kv"
	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/redis/keyevent"
	"understudy.example/pkg/redis/resp"
)

// Command describes a Redis command. Its functions get all arguments, beginning with the name, and report a bad one with
// [Raise] or [Check].
type Command struct {
	Name string // in lower case
	// Arity is the number of arguments, including the name. As in Redis, -n means at least n.
	Arity int
	// Keys returns the names of the keys among the arguments. It must not raise an error. It is nil if the command needs no
	// program of its own; see [RunAlone].
	Keys func(args []string) []string
	// Run executes the command on [Call.Items], and returns the reply. It may be called repeatedly, so it must have no
	// other effect. It is nil if only a connection can execute the command.
	Run func(*Call) resp.Reply

	// LastKeyDatabase, if set, returns the database of the last of Keys, which need not be the selected one. If it raises
	// an error, Run must raise that too.
	LastKeyDatabase func(args []string, selected Database) Database
	// OnlyReads, if set, reports whether a call with these arguments counts as ReadOnly. It must not raise an error.
	OnlyReads func(args []string) bool
	// ExistenceOnly, if set, reports whether Run reads nothing of its items but whether they exist.
	ExistenceOnly func(args []string) bool
	// Native, if set, translates the command to native operations. It returns nil if these arguments need Run.
	Native func(args, keys []string) *Translation
	// FromReads, if set, returns the reply from the results of [AppendReads], which a cache may have. Unless Native is set
	// too, it is also the command's translation.
	FromReads func(results []kv.OpResult) resp.Reply
	// WithKeys, if set, returns the arguments of a pop from other keys. The original ones are valid.
	WithKeys func(args, names []string) []string

	// Event is the keyspace notification for each key that the command changes, unless it calls [Call.Notify].
	Event keyevent.Event

	ReadOnly  bool // the command never writes
	Blocks    bool // it may call [Call.Block]
	UsesPeers bool // it may call [Call.Peers]
	MayEvict  bool // it may call [Call.AdmitString] or [Call.AdmitField]
	IsScript  bool // it gets no items, but runs other commands with [Call.Invoke], and returns its errors

	// ReadsUndeclared marks a command that may call [Call.ReadUndeclared].
	ReadsUndeclared bool

	// OnlyDeletes marks a command that deletes its keys whatever they contain, and reports only how many existed.
	OnlyDeletes bool

	// ReadsClock marks a command whose reply must agree with the clock of the programs that write.
	ReadsClock bool

	ScriptText string // with IsScript
	ScriptHash string // the SHA-1 of that text, in hexadecimal
	// HasPlaceholders marks a copy of a command with MayEvict, for a call whose large arguments were not all received. None
	// of them is stored.
	HasPlaceholders bool
}

// raised is the panic of [Raise].
type raised struct{ reply resp.Reply }

// Raise ends the running command with an error reply. That discards its changes to open collections, but not those made
// through an [Item], so a command must validate its arguments first. A [resp.Failure] undoes the whole program.
//
// Raise panics, as the parsers of the standard library do. Any step in a tree can fail for a missing page, so returning
// errors would bury the commands' logic.
func Raise(r resp.Reply) { panic(raised{r}) }

// Check raises r unless ok is true.
func Check(ok bool, r resp.ErrorReply) {
	if !ok {
		Raise(r)
	}
}

// catch calls f, and returns the reply that it raises, if any.
func catch(f func()) (r resp.Reply) {
	defer func() {
		switch v := recover().(type) {
		case nil:
		case raised:
			r = v.reply
		default:
			panic(v)
		}
	}()

	f()
	return nil
}

// CheckFitsPage raises a [resp.Failure] if the parts of an element together do not fit a page.
func CheckFitsPage(parts ...string) {
	if err := CheckElementSize(1, elementSize(parts...)); err != nil {
		Raise(resp.ReplyForError(err))
	}
}

// separatorBytes separate each part of an element from the next.
const separatorBytes = 3

func elementSize(parts ...string) int {
	size := separatorBytes * (len(parts) - 1)
	for _, part := range parts {
		size += len(part)
	}
	return size
}

// CheckElementSize returns an error if an element of that many parts and bytes in total does not fit a page.
func CheckElementSize(parts, bytes int) error {
	if size := bytes + separatorBytes*(parts-1); size > collection.MaxElement {
		return resp.Failuref(resp.CodeLimit, "element is too large: %d bytes, limit %d", size, collection.MaxElement)
	}
	return nil
}
