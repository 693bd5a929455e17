package client

import (
	"context"
	"fmt"
	"io"
	"net/url"
	"reflect"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
)

// A call describes one API request.
type call struct {
	op      *api.Operation
	path    string
	query   url.Values
	in, out any           // JSON request and response bodies
	wait    time.Duration // long-poll duration
	stream  io.Reader     // raw request body, for a request that has no JSON body
	key     string        // the idempotency key, the same in every attempt
}

// newCall returns a call of the operation o. Placeholders in its path, such as {id}, must then be
// filled with withPath or withFilter.
func newCall(o *api.Operation) call { return call{op: o, path: o.Path(), query: url.Values{}} }

// withPath fills a placeholder of the path with the escaped value.
func (k call) withPath(name string, value any) call {
	segment := fmt.Sprint(value)
	if segment == "" || segment == "." || segment == ".." {
		segment = "-" // these values would change the route, whereas "-" just names nothing that exists
	}
	k.path = strings.Replace(k.path, "{"+name+"}", url.PathEscape(segment), 1)
	return k
}

// withQuery sets a query parameter, unless value is zero. A time.Duration makes k a long poll that
// waits that long. The duration is capped at a minute, and sent as seconds, rounded up.
func (k call) withQuery(name string, value any) call {
	switch v := value.(type) {
	case time.Duration:
		k.wait = min(max(v, 0), time.Minute)
		value = int((k.wait + time.Second - 1) / time.Second)
	case time.Time:
		if v.IsZero() {
			return k
		}
		value = v.UTC().Format(time.RFC3339Nano)
	case []string:
		value = strings.Join(v, ",")
	}
	if !reflect.ValueOf(value).IsZero() {
		k.query.Set(name, fmt.Sprint(value))
	}
	return k
}

// withFilter fills the path and the query of k from the fields of the struct filter, as their
// "path" and "query" tags say.
func (k call) withFilter(filter any) call {
	v := reflect.ValueOf(filter)
	for _, field := range reflect.VisibleFields(v.Type()) {
		if name := field.Tag.Get("path"); name != "" {
			k = k.withPath(name, v.FieldByIndex(field.Index).Interface())
		} else if name := field.Tag.Get("query"); name != "" {
			k = k.withQuery(name, v.FieldByIndex(field.Index).Interface())
		}
	}
	return k
}

// withBody returns k with the given value as its JSON request body.
func (k call) withBody(in any) call {
	k.in = in
	return k
}

// isDryRun reports whether k is a change that the server must validate but not make.
func (k call) isDryRun(ctx context.Context) bool { return api.IsDryRun(ctx) && !k.op.IsRead() }

// needsCertificate reports whether k is authorized by a node's client certificate. Such a request
// must not also carry a token, because the server would use the token instead of the certificate.
func (k call) needsCertificate() bool { return slices.Contains(k.op.Actions, api.ActLink) }
