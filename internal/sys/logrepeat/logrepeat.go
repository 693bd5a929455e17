// Package logrepeat summarizes repeated log messages, so that an outage adds only a few lines a
// minute, however many operations fail because of it.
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

	maxRepeats  = 3    // lines per kind of message and subject before they are summarized
	maxSubjects = 10   // subjects that get lines of their own, per kind of message and interval
	maxKinds    = 1000 // kinds of message that are counted separately
)

// A Limiter decides which messages to print. The zero value is ready, and it is safe for
// concurrent use.
type Limiter struct {
	mu    sync.Mutex
	kinds map[string]*kindState
}

// kindState counts one kind of message during an interval.
type kindState struct {
	subjects  map[string]int    // the number of messages, by subject
	previous  map[string]int    // the same counts for the previous interval
	omitted   int               // the number of messages that were not printed
	summarize func(omitted int) // the function that was passed to Allow with the last omitted message
}

// Allow reports whether to print a message. The argument kind identifies the message, for example by
// its fixed text, and subject says what it is about, such as a node. If messages of a kind
// are omitted, the summarize function that came with the last of them is called at the end of the
// interval. Once a subject's messages are omitted, that continues until it has been quiet for a
// whole interval.
func (l *Limiter) Allow(kind, subject string, summarize func(omitted int)) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.kinds[kind] == nil && len(l.kinds) >= maxKinds {
		kind, subject = "", kind // all further kinds count as the subjects of one shared kind
	}
	k := l.kinds[kind]
	if k == nil {
		k = l.startInterval(kind, nil)
	}
	if _, known := k.subjects[subject]; known || len(k.subjects) < maxSubjects {
		k.subjects[subject]++
		if k.previous[subject] > maxRepeats {
			k.subjects[subject] = maxRepeats + 1 // the subject was over its limit, and stays there
		}
		if k.subjects[subject] <= maxRepeats {
			return true
		}
	}
	k.omitted++
	k.summarize = summarize
	return false
}

// startInterval begins to count a kind of message. previous holds the counts of the interval before,
// and may be nil. If messages are omitted during the interval, its end summarizes them and starts
// the next interval. The caller holds l.mu.
func (l *Limiter) startInterval(kind string, previous map[string]int) *kindState {
	if l.kinds == nil {
		l.kinds = map[string]*kindState{}
	}
	k := &kindState{subjects: map[string]int{}, previous: previous}
	l.kinds[kind] = k
	safego.After(Interval, func() {
		l.mu.Lock()
		omitted, summarize := k.omitted, k.summarize
		delete(l.kinds, kind)
		if omitted > 0 {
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
// next. It limits the records with the same message, and also those with the same error, because one
// outage makes many different tasks fail. A summary is the last omitted record, with the number of
// omitted records in the attribute "repeated".
func NewHandler(next slog.Handler) slog.Handler { return handler{next, new(Limiter), new(Limiter)} }

type handler struct {
	slog.Handler
	byMessage, byCause *Limiter
}

func (h handler) WithAttrs(attrs []slog.Attr) slog.Handler {
	return handler{h.Handler.WithAttrs(attrs), h.byMessage, h.byCause}
}

func (h handler) WithGroup(name string) slog.Handler {
	return handler{h.Handler.WithGroup(name), h.byMessage, h.byCause}
}

func (h handler) Handle(ctx context.Context, r slog.Record) error {
	if r.Level < slog.LevelWarn {
		return h.Handler.Handle(ctx, r)
	}
	last := r.Clone()
	summarize := func(omitted int) {
		last.AddAttrs(slog.Int("repeated", omitted))
		_ = h.Handler.Handle(context.Background(), last) // an error in logging cannot be logged
	}
	subject, cause := describe(r)
	if !h.byMessage.Allow(r.Message, subject, summarize) {
		return nil
	}
	if cause != "" && !h.byCause.Allow(cause, r.Message+"\x00"+subject, summarize) {
		return nil
	}
	return h.Handler.Handle(ctx, r)
}

// describe returns the attributes that name what a record is about, and the text of its error, if any.
// The subject leaves out numbers, durations and errors, because those differ between repetitions.
func describe(r slog.Record) (subject, cause string) {
	var names strings.Builder
	r.Attrs(func(a slog.Attr) bool {
		_, isError := a.Value.Any().(error)
		switch kind := a.Value.Kind(); {
		case isError || a.Key == "error" || a.Key == "cause":
			cause = a.Value.String()
		case kind == slog.KindString || kind == slog.KindAny:
			names.WriteString(a.Value.String() + "\x00")
		}
		return true
	})
	return names.String(), cause
}
