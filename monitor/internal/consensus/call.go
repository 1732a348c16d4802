package consensus

import (
	"context"
	"net/http"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/web"
	"understudy.example/pkg/transport/wire"
)

// meet exchanges descriptions with the monitor at an address.
func (p *Membership) meet(ctx context.Context, address string) (wire.MonitorSelf, error) {
	ctx, cancel := context.WithTimeout(ctx, askTimeout)
	defer cancel()
	var self wire.MonitorSelf
	err := p.call(ctx, http.MethodPost, address, wire.PathMeet, p.introduction(), &self)
	if err == nil {
		err = wire.CheckFormat(self.V)
	}
	if err == nil {
		p.checkLog(self)
	}
	return self, err
}

// call sends a message, or none if it is nil, to another monitor, and decodes the answer into
// out.
func (p *Membership) call(ctx context.Context, method, address, path string, message, out any) error {
	err := web.Call(ctx, p.client, method, address, path, message, out)
	if err != nil && problem.CodeOf(err) == "" {
		return problem.Errorf(problem.NoLeader, "%s does not answer: %v", address, err)
	}
	return err
}
