package proxysetup

import (
	"cmp"
	"io"
	"strings"

	"understudy.example/client/operations/host"
	"understudy.example/client/operations/setup"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/proxyunit"
	"understudy.example/pkg/transport/secure"
)

// session holds the state of [Install], or of a command that changes an installed proxy.
type session struct {
	Options
	host.Printer
	machine host.Machine
	changes host.Changes
	member  setup.Membership

	instance  proxyunit.Instance
	installed *secure.LoginFile // the instance's current login, or nil
	env       host.EnvFile      // the planned proxy.env
	addresses []string          // the planned sockets, or nil to keep the current ones

	access    accessPlan // zero without Name
	relayless []fileList // the ways of starting the Compose project that lack the relay
	isFailing bool       // the running proxy cannot read its map
}

// lockMachine begins a command. The caller must call close.
func lockMachine(m host.Machine, o Options, out io.Writer) (*session, error) {
	p := &session{Options: o, Out: out, machine: m, changes: host.Changes{Machine: m, Out: out}}
	err := p.changes.Lock(host.ProxyTemplate)
	if err != nil {
		return nil, err
	}
	if p.member, err = setup.ReadMembership(m); err != nil {
		p.close()
		return nil, err
	}
	return p, nil
}

// close releases the connections, the files and the lock.
func (p *session) close() {
	p.member.Close()
	p.changes.Close()
}

// service returns the instance's units.
func (p *session) service() host.Proxy { return host.Proxy{Machine: p.machine, Instance: p.instance} }

// displayName returns the operand with which other commands find this proxy.
func (p *session) displayName() string { return cmp.Or(p.Name, string(p.instance)) }

func (p *session) flag(name string) string {
	value, _ := cutFlag(strings.Fields(p.env.Get(keyProxyFlags)), name)
	return value
}

// mapName returns the map that the proxy will serve.
func (p *session) mapName() string {
	return cmp.Or(p.flag("map"), p.Login.Map, protocol.DefaultMapName)
}
