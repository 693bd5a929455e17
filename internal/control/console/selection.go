package console

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"muster.internal/api"
)

// A selection is the objects to which a dialog applies.
type selection[T any] struct {
	dialog *dialog
	noun   string
	name   func(T) string
	ids    []string
	items  []T
}

// loadSelection loads the objects that the parameter "id" names, and shows them in the dialog.
func loadSelection[T any](d *dialog, noun string, find func(*request, string) (T, error), name func(T) string) (selection[T], error) {
	s := selection[T]{dialog: d, noun: noun, name: name, ids: slices.Compact(slices.Sorted(slices.Values(d.request.params("id"))))}
	if len(s.ids) == 0 || len(s.ids) > pageSize {
		return s, api.Problemf(api.CodeInvalid, "select 1 to %s", api.Count(pageSize, noun))
	}
	var names []string
	for _, id := range s.ids {
		item, err := find(d.request, id)
		if err != nil {
			return s, err
		}
		s.items, names = append(s.items, item), append(names, name(item))
	}
	if d.Subject = names[0]; len(names) > 1 {
		d.Subject, d.Details = api.Count(len(names), noun), append(d.Details, chips(names...))
	}
	return s, nil
}

// setCommand sets the dialog's command to one line per object.
func (s selection[T]) setCommand(args func(T) []string) {
	var lines []string
	for _, item := range s.items {
		lines = append(lines, command(args(item)...))
	}
	s.dialog.Command = strings.Join(lines, "\n")
}

// setRun makes the dialog call request for each object. With several objects, a failure
// does not stop the others, and the dialog lists the failures afterwards. done is a verb
// in the past tense.
func (s selection[T]) setRun(done string, request func(context.Context, T) error) {
	d := s.dialog
	d.Done = done + " " + d.Subject
	d.Run = func(ctx context.Context) error {
		if len(s.items) == 1 {
			return request(ctx, s.items[0])
		}
		if api.IsDryRun(ctx) {
			return api.ErrDryRun
		}
		var failures []string
		for i, item := range s.items {
			if err := request(api.WithIdempotencyKey(ctx, fmt.Sprint(d.IdempotencyKey, "-", i)), item); err != nil {
				failures = append(failures, s.name(item)+": "+d.request.console.toProblem(err).Error())
			}
		}
		if len(failures) > 0 {
			d.Done = fmt.Sprintf("%s %d of %s", done, len(s.items)-len(failures), api.Count(len(s.items), s.noun))
			d.Result = append(d.Result, notice{Tone: danger, Title: d.Done + ". These failed:", Items: failures})
		}
		return nil
	}
}
