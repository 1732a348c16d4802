package server

import (
	"context"
	"errors"
	"net/http"
	"time"

	"understudy.example/pkg/daemon/page"
	"understudy.example/pkg/transport/web"
)

// viewTimeout bounds the wait for the view of the page, which a monitor answers at once.
const viewTimeout = time.Second

// atMonitor passes a request for the monitors on to the first one that answers. If none does, this
// node says what it knows itself.
func (n api) atMonitor(w http.ResponseWriter, r *http.Request) {
	ctx, cancel := context.WithCancel(r.Context())
	defer cancel()
	defer context.AfterFunc(n.port.Ending, cancel)()
	err := errors.New("it knows no monitor")
	for _, address := range n.monitors.inOrder() {
		if err = n.forward(ctx, w, r, address); err == nil {
			return
		}
	}
	n.unreached(w, r, err)
}

func (n api) forward(ctx context.Context, w http.ResponseWriter, r *http.Request, address string) error {
	if r.URL.Path == page.PathView {
		quick, cancel := context.WithTimeout(ctx, viewTimeout)
		defer cancel()
		ctx = quick
	}
	return web.Forward(n.client, w, r.WithContext(ctx), address)
}
