package integration

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/testkit/memdisk"
)

// extraNode is a machine with a copy of a node's directory.
type extraNode struct {
	*node
	of   string // the node
	name string // of the process on the copy
}

// newNode returns a machine with a file system and no process.
func newNode(mem *memdisk.Disk) *node { return &node{mem: mem, disk: memdisk.NewFaulty(mem)} }

// startClone copies a node's directory as it is at this moment, and starts a second
// process on the copy, on a host of its own and maybe under another name.
func (c *cluster) startClone(of, name, host string) {
	c.logs.note("the directory of " + of + " is copied to " + host)
	c.extraNodes[host] = &extraNode{newNode(c.nodes[of].mem.Copy()), of, name}
	c.startExtraNode(host)
}

func (c *cluster) startExtraNode(host string) {
	s := c.extraNodes[host]
	c.startOn(s.node, s.name, host)
}

func (c *cluster) crashExtraNode(host string) {
	c.logs.note("the process on " + host + " crashes")
	c.net.Crash(host)
	c.extraNodes[host].kill()
}

// removeExtraNode ends a process on a copied directory, and forgets the copy.
func (c *cluster) removeExtraNode(host string) {
	if c.extraNodes[host].running() {
		c.crashExtraNode(host)
	}
	delete(c.extraNodes, host)
}

// moveAway has a node run on another host from its next start on, with a copy of its
// directory. The old one stays where it is. The node must not run.
func (c *cluster) moveAway(name, host string) {
	c.extraNodes[c.http.host(name)] = &extraNode{c.nodes[name], name, name}
	c.nodes[name] = newNode(c.nodes[name].mem.Copy())
	c.moveTo(name, host)
}

// moveTo has a node or a monitor run on another host from its next start on. It must not
// run.
func (c *cluster) moveTo(name, host string) {
	c.logs.note(name + " moves to " + host)
	c.http.move(name, host)
}

// restore gives a node an earlier copy of its directory. It must not run.
func (c *cluster) restore(name string, copied *memdisk.Disk) {
	c.logs.note(name + " gets an older copy of its directory")
	c.nodes[name] = newNode(copied.Copy())
}

// restartExited starts nodes again that have ended by themselves, on empty directories
// where their errors say so. Other nodes must hold everything.
func (c *cluster) restartExited() {
	for _, name := range c.names() {
		n := c.nodes[name]
		if n.running() {
			continue
		}
		empty := strings.Contains(n.err.Error(), "empty directory")
		c.crash(name)
		if empty {
			c.wipe(name)
		}
		c.start(name)
	}
}

// listFiles returns the files below a directory, in order.
func listFiles(t *testing.T, m *memdisk.Disk, dir string) (all []string) {
	entries, err := m.ReadDir("list", dir)
	require.NoError(t, err)
	for _, e := range entries {
		name := dir + "/" + e.Name()
		if e.IsDir() {
			all = append(all, listFiles(t, m, name)...)
		} else {
			all = append(all, name)
		}
	}
	return all
}

// fillDisks leaves no node any room, as other people's files do.
func (c *cluster) fillDisks() {
	c.logs.note("all disks are full")
	for _, n := range c.nodes {
		n.mem.SetCapacity(max(1, n.mem.Used()))
	}
}

func (c *cluster) emptyDisks() {
	c.logs.note("all disks have room")
	for _, n := range c.nodes {
		n.mem.SetCapacity(0)
	}
}
