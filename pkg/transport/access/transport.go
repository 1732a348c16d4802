package access

import "net/http"

// Transport returns t for the requests of a member: it sets [MemberHost], and names the user if a
// request is made for one. Where members enter for themselves, they do so also while they carry
// out a user's order: no user may send what it needs.
func Transport(t *http.Transport) http.RoundTripper { return member{t, nil} }

// UserTransport is [Transport] for a client that logs in with the value of [Authorization]. It calls
// authorization for each request, unless that is nil.
func UserTransport(t *http.Transport, authorization func() string) http.RoundTripper {
	return member{t, authorization}
}

type member struct {
	*http.Transport
	authorization func() string
}

// RoundTrip implements [http.RoundTripper].
func (m member) RoundTrip(r *http.Request) (*http.Response, error) {
	user := UserOf(r.Context())
	if row := permissionOf(r.Method, r.URL.Path); row != nil && row.members != nil {
		user = ""
	}
	r = r.WithContext(r.Context()) // a shallow copy: RoundTrip must not modify the request
	r.Host = MemberHost
	authorization := ""
	if m.authorization != nil {
		authorization = m.authorization()
	}
	if user != "" || authorization != "" {
		r.Header = r.Header.Clone()
		setUnlessEmpty(r.Header, HeaderUser, user)
		setUnlessEmpty(r.Header, "Authorization", authorization)
	}
	return m.Transport.RoundTrip(r)
}

func setUnlessEmpty(h http.Header, name, value string) {
	if value != "" {
		h.Set(name, value)
	}
}
