// Package logrepeat summarizes repeated log messages, so that an outage adds a few lines a
// minute however often it is hit.
package logrepeat

import (
	"context"
	"log/slog"
	"strings"
	"sync"
	"time"

	"muster.internal/internal/sys/safego"
)

const (
	// Interval is the period over which repetitions are counted and summarized.
	Interval = time.Minute

	maxRepeats  = 3  // lines per kind of message and subject before they are summarized
	maxSubjects = 10 // subjects per kind of message and interval
	maxKinds    = 1000
)

// A Limiter decides which messages to print. The zero value is ready, and it is safe for
// concurrent use.
type Limiter struct {
	mu    sync.Mutex
	kinds map[string]*kindState
}

// kindState counts one kind of message during an interval.
type kindState struct {
	subjects  map[string]int
	muted     map[string]int // subjects of the previous interval
	omitted   int
	summarize func(omitted int)
}

// Allow reports whether to print a message of some kind about a subject. If not, the summarize
// of the last omitted message of that kind is called at the end of the interval. A subject that
// is being summarized stays so until it has been quiet for a whole interval.
func (l *Limiter) Allow(kind, subject string, summarize func(omitted int)) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.kinds[kind] == nil && len(l.kinds) >= maxKinds {
		kind, subject = "", kind // the rest share one budget
	}
	k := l.kinds[kind]
	if k == nil {
		k = l.startInterval(kind, nil)
	}
	if _, known := k.subjects[subject]; known || len(k.subjects) < maxSubjects {
		if k.subjects[subject]++; k.muted[subject] > maxRepeats {
			k.subjects[subject] = maxRepeats + 1
		}
		if k.subjects[subject] <= maxRepeats {
			return true
		}
	}
	k.omitted, k.summarize = k.omitted+1, summarize
	return false
}

// startInterval must be called with l.mu held.
func (l *Limiter) startInterval(kind string, muted map[string]int) *kindState {
	if l.kinds == nil {
		l.kinds = map[string]*kindState{}
	}
	k := &kindState{subjects: map[string]int{}, muted: muted}
	l.kinds[kind] = k
	safego.After(Interval, func() {
		l.mu.Lock()
		omitted, summarize := k.omitted, k.summarize
		if delete(l.kinds, kind); omitted > 0 {
			l.startInterval(kind, k.subjects)
		}
		l.mu.Unlock()
		if omitted > 0 {
			summarize(omitted)
		}
	})
	return k
}

// NewHandler returns a handler that limits warnings and errors, and passes all records on to
// next. A summary is the last omitted record, with their number in the attribute "repeated".
func NewHandler(next slog.Handler) slog.Handler { return handler{next, new(Limiter)} }

type handler struct {
	slog.Handler
	limiter *Limiter
}

func (h handler) WithAttrs(attrs []slog.Attr) slog.Handler {
	return handler{h.Handler.WithAttrs(attrs), h.limiter}
}

func (h handler) WithGroup(name string) slog.Handler {
	return handler{h.Handler.WithGroup(name), h.limiter}
}

func (h handler) Handle(ctx context.Context, r slog.Record) error {
	if r.Level < slog.LevelWarn {
		return h.Handler.Handle(ctx, r)
	}
	last := r.Clone()
	if !h.limiter.Allow(r.Message, subjectOf(r), func(omitted int) {
		last.AddAttrs(slog.Int("repeated", omitted))
		_ = h.Handler.Handle(context.Background(), last) // there is nowhere to report it
	}) {
		return nil
	}
	return h.Handler.Handle(ctx, r)
}

// subjectOf returns the attributes that name what a record is about. Numbers, durations and
// errors differ between repetitions.
func subjectOf(r slog.Record) string {
	var subject strings.Builder
	r.Attrs(func(a slog.Attr) bool {
		_, isError := a.Value.Any().(error)
		if kind := a.Value.Kind(); (kind == slog.KindString || kind == slog.KindAny) && !isError && a.Key != "error" && a.Key != "cause" {
			subject.WriteString(a.Value.String() + "\x00")
		}
		return true
	})
	return subject.String()
}
