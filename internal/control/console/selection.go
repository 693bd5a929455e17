package console

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
)

// A selection is the objects to which a dialog applies.
type selection[T any] struct {
	dialog *dialog
	noun   string
	name   func(T) string
	ids    []string // as requested, including those of skipped objects
	items  []T
}

// loadSelection loads the objects that the parameter "id" names, and shows them in the
// dialog. blocker, which may be nil, returns why an object cannot take the action. Such
// objects are skipped, and the dialog is blocked if none remains.
func loadSelection[T any](d *dialog, noun string, find func(*request, string) (T, error), name, blocker func(T) string) (selection[T], error) {
	s := selection[T]{dialog: d, noun: noun, name: name, ids: slices.Compact(slices.Sorted(slices.Values(d.request.URL.Query()["id"])))}
	if len(s.ids) == 0 || len(s.ids) > pageSize {
		return s, api.Problemf(api.CodeInvalid, "select 1 to %s", api.Count(pageSize, noun))
	}
	var skipped []string
	for _, id := range s.ids {
		item, err := find(d.request, id)
		switch {
		case err != nil:
			return s, err
		case blocker == nil || blocker(item) == "":
			s.items = append(s.items, item)
		case len(s.ids) == 1:
			d.Subject, d.Blocked = name(item), blocker(item)
			return s, nil
		default:
			skipped = append(skipped, name(item)+": "+blocker(item))
		}
	}
	slices.SortStableFunc(s.items, func(a, b T) int { return cmp.Compare(name(a), name(b)) })
	s.show(skipped)
	return s, nil
}

// show names the selected objects in the dialog, and lists those that are skipped.
func (s selection[T]) show(skipped []string) {
	d := s.dialog
	if len(s.ids) == 1 {
		d.Subject = s.name(s.items[0])
		return
	}
	var names []string
	for _, item := range s.items {
		names = append(names, s.name(item))
	}
	if d.Subject = api.Count(len(names), s.noun); len(names) > 0 {
		d.Details = append(d.Details, chips(names...))
	} else {
		d.Blocked = "None of the selected " + s.noun + "s can take this action."
	}
	if slices.Sort(skipped); len(skipped) > 0 {
		d.Details = append(d.Details, notice{Tone: display.Warning, Title: fmt.Sprintf("%d of the %d selected %ss will be skipped", len(skipped), len(s.ids), s.noun), Items: skipped})
	}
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
			if err := request(api.WithIdempotencyKey(ctx, fmt.Sprint(d.IdempotencyKey, "-", d.Revision, "-", i)), item); err != nil {
				failures = append(failures, s.name(item)+": "+d.request.console.toProblem(err).Error())
			}
		}
		if len(failures) > 0 {
			d.Done = fmt.Sprintf("%s %d of %s", done, len(s.items)-len(failures), api.Count(len(s.items), s.noun))
			d.Result = append(d.Result, notice{Tone: display.Danger, Title: d.Done + ". These failed:", Items: failures})
		}
		return nil
	}
}

// labelChange adds the fields that set and remove labels, and returns the change and its
// command-line arguments. It shows the current labels if only one object is selected.
func (s selection[T]) labelChange(current map[string]string) (c api.LabelChange, args []string) {
	d := s.dialog
	d.Submit, d.Done = "Save", "Changed the labels of "+d.Subject
	if len(s.items) == 1 && len(current) > 0 {
		d.Details = append(d.Details, labelChips(current))
	}
	c.Set = map[string]string{}
	args = d.words(field{Name: "labels", Label: "Set labels", Placeholder: "rack=r1 role=web"})
	for _, pair := range args {
		key, v, ok := strings.Cut(pair, "=")
		if !ok {
			d.reject("write each label as KEY=VALUE")
		}
		c.Set[key] = v
	}
	c.Remove = d.words(field{Name: "remove", Label: "Remove labels", Placeholder: "role"})
	for _, key := range c.Remove {
		args = append(args, key+"-")
	}
	if len(args) == 0 {
		d.Fields[len(d.Fields)-2].invalid = "enter a label to set or remove"
		args = []string{"KEY=VALUE"}
	}
	return c, args
}
