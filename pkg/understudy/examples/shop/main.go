// Shop is a web server that stores shopping carts in Understudy. Run it on several machines: any instance can serve any
// visitor.
package main

import (
	"crypto/rand"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"net/http"
	"os"
	"strings"
	"time"

	"understudy.example/pkg/understudy"
)

const (
	sessionTTL = 30 * time.Minute // since the cart was last modified
	maxCart    = 4 << 10          // bytes
)

func main() {
	monitors := flag.String("monitors", "127.0.0.1:8080,127.0.0.1:8081,127.0.0.1:8082", "all monitors and nodes")
	listen := flag.String("listen", "127.0.0.1:8000", "address of the shop")
	flag.Parse()
	c, err := understudy.Open(understudy.Options{Monitors: strings.Split(*monitors, ",")})
	if err == nil {
		s, mux := shop{c}, http.NewServeMux()
		mux.HandleFunc("GET /cart", s.show)
		mux.HandleFunc("POST /cart/{item}", s.add)
		err = (&http.Server{Addr: *listen, Handler: mux, ReadTimeout: 10 * time.Second}).ListenAndServe()
	}
	fmt.Fprintln(os.Stderr, err)
	os.Exit(1)
}

type shop struct{ store *understudy.Client }

// session returns the visitor's session and cart. A new session has revision 0 and a server-generated ID.
func (s shop) session(r *http.Request) (id string, revision understudy.Revision, cart map[string]int, err error) {
	if cookie, err := r.Cookie("session"); err == nil && len(cookie.Value) <= 64 {
		entry, err := s.store.Get(r.Context(), "sessions/"+cookie.Value)
		if err == nil {
			err = json.Unmarshal(entry.Value, &cart)
		}
		if !errors.Is(err, understudy.ErrNotFound) {
			return cookie.Value, entry.Revision, cart, err
		}
	}
	return rand.Text(), 0, map[string]int{}, nil
}

func (s shop) show(w http.ResponseWriter, r *http.Request) {
	_, _, cart, err := s.session(r)
	respond(w, cart, err)
}

func (s shop) add(w http.ResponseWriter, r *http.Request) {
	for { // bounded by the request context
		id, revision, cart, err := s.session(r)
		if err != nil {
			respond(w, nil, err)
			return
		}
		cart[r.PathValue("item")]++
		value, _ := json.Marshal(cart) // cannot fail for a map of integers
		if len(value) > maxCart {
			http.Error(w, "the cart is full", http.StatusRequestEntityTooLarge)
			return
		}
		_, err = s.store.Put(r.Context(), "sessions/"+id, value,
			understudy.IfRevision(revision), understudy.TTL(sessionTTL))
		if errors.Is(err, understudy.ErrPrecondition) {
			continue // lost a race with another request in this session
		}
		cookie := http.Cookie{Name: "session", Value: id, Path: "/", HttpOnly: true, SameSite: http.SameSiteLaxMode}
		http.SetCookie(w, &cookie)
		respond(w, cart, err)
		return
	}
}

// respond writes the cart. A failover does not cause an error, because the client waits for the new primary.
func respond(w http.ResponseWriter, cart map[string]int, err error) {
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		http.Error(w, "cart unavailable, try again later", http.StatusServiceUnavailable)
		return
	}
	w.Header().Set("Content-Type", "application/json")
	w.Header().Set("Cache-Control", "no-store")
	_ = json.NewEncoder(w).Encode(cart) // the visitor may have disconnected
}
