package httpapi

import (
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/lifecycle"
)

// Inputs that many routes share.
type (
	noInput     struct{}
	body[T any] struct{ Body T }
	uuidInput   struct {
		UUID string `path:"uuid" maxLength:"64"`
	}
	uuidBody[T any] struct {
		UUID string `path:"uuid" maxLength:"64"`
		Body T
	}
)

type idInput struct {
	ID string `path:"id" maxLength:"64"`
}

type idBody[T any] struct {
	ID   string `path:"id" maxLength:"64"`
	Body T
}

type macBody[T any] struct {
	MAC  string `path:"mac" maxLength:"64"`
	Body T
}

// parseEvent returns the operator event named by the last segment of a path.
func parseEvent(on lifecycle.Subject, what, verb string) (api.Event, error) {
	i, ok := lifecycle.ByVerb(on, verb)
	if !ok {
		return "", api.Problemf(api.CodeNotFound, "%s has no operator event %q", what, verb)
	}
	return i.Event, nil
}

// A list is the response of a list operation. It is an object so that fields can be
// added. Next is the value of after for the next page.
type list[T any] struct {
	Items []T    `json:"items" nullable:"false"`
	Next  string `json:"next,omitempty"`
}

func newList[T any](items []T, err error) (list[T], error) {
	if items == nil {
		items = []T{}
	}
	return list[T]{Items: items}, err
}

// newPage returns a list that has a cursor if the page is full.
func newPage[T any](items []T, limit int, key func(T) string, err error) (list[T], error) {
	l, err := newList(items, err)
	if limit == 0 {
		limit = 1000
	}
	if n := len(items); n > 0 && n >= limit {
		l.Next = key(items[n-1])
	}
	return l, err
}

func secondsToDuration(n int) time.Duration { return time.Duration(n) * time.Second }
