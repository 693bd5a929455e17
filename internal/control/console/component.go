package console

import (
	"cmp"
	"slices"
	"strings"

	"muster.internal/internal/domain/display"
)

// A component is a part of a page or dialog. It names its template in components.html.
type component interface{ template() string }

// A card is a titled box. Tables and properties always go into a card.
type card struct {
	Title   string
	Note    string // next to the title
	Buttons []button
	More    value // link to the complete list, if the card shows only part of one
	Body    []component
}

func (card) template() string { return "card" }

func newCard(title string, body ...component) card { return card{Title: title, Body: body} }

func (c card) withButtons(buttons ...button) card {
	c.Buttons = buttons
	return c
}

// columns shows components side by side, if the window is wide enough.
type columns []component

func (columns) template() string { return "columns" }

// A stack shows components one below the other, for example within columns.
type stack []component

func (stack) template() string { return "stack" }

// properties is a list of named values.
type properties []property

type property struct {
	Name  string
	Value value
}

func (properties) template() string { return "properties" }

// withoutEmpty omits the properties that have no value.
func (ps properties) withoutEmpty() properties {
	return slices.DeleteFunc(ps, func(p property) bool { return p.Value.IsEmpty() })
}

// facts shows a few short properties side by side.
type facts properties

func (facts) template() string { return "facts" }

// A paragraph is explanatory text.
type paragraph string

func (paragraph) template() string { return "paragraph" }

// A notice is a colored message, with an optional next step.
type notice struct {
	Tone    display.Severity
	Title   string
	Text    string
	Items   []string
	Command string
	Buttons []button
}

func (notice) template() string { return "notice" }

// empty explains why there is nothing to show, and how to add something.
type empty struct {
	Title   string
	Text    string
	Command string
	Buttons []button
}

func (empty) template() string { return "empty" }

// code is preformatted text, with a button that copies it.
type code struct{ Label, Text string }

func (code) template() string { return "code" }

// shownOnce returns the components that display a new secret, with a warning that it will not be shown again.
func shownOnce(label, secret, note string) []component {
	return []component{
		notice{Tone: display.Warning, Title: "Copy it now. It will not be shown again.", Text: note},
		code{label, secret},
	}
}

// A diff is a list of lines that are colored by their first character: +, - or ~.
type diff []string

func (diff) template() string { return "diff" }

// diffMarker returns the first character of the line for an added, removed or changed item.
func diffMarker(change string) string {
	return cmp.Or(map[string]string{"added": "+", "removed": "-"}[change], "~")
}

// Kind returns the CSS class of a line.
func (diff) Kind(line string) string {
	line = strings.TrimLeft(line, " ")
	return map[string]string{"+": "added", "-": "removed", "~": "changed"}[line[:min(1, len(line))]]
}

// steps is a sequence of events or stages, joined by a line.
type steps []step

type step struct {
	Tone   display.Severity
	Title  value
	Detail string
	Aside  value // usually the time
}

func (steps) template() string { return "steps" }

// tiles is a row of key figures.
type tiles []tile

type tile struct {
	Label, Figure, Detail, Href string
	Tone                        display.Severity // colors Detail
}

func (tiles) template() string { return "tiles" }

// An itemList is a list of things that each need a sentence and, perhaps, an action.
type itemList []item

type item struct {
	Tone    display.Severity
	Title   value
	Text    string
	Lines   []string // shown as a list
	Command string
	Buttons []button
}

func (itemList) template() string { return "items" }

// filters is a form whose fields are parameters of the page's URL.
type filters struct {
	Fields  []field
	Columns *field // checkboxes that choose the list's columns; Value is a column that is always shown
	Views   []tab  // alternative presentations of the same list
}

func (filters) template() string { return "filters" }

// filters returns a filter form whose fields have the values in the request's URL. A field with
// options is a drop-down list whose first entry, named by Placeholder, selects everything.
func (r *request) filters(fields ...field) filters {
	for i := range fields {
		fields[i].Value = r.query(fields[i].Name)
	}
	return filters{Fields: fields}
}

// A button opens the dialog of an action, or links to a page.
type button struct {
	Label    string
	Dialog   string // URL of the action
	Href     string
	Download bool   // Href is a file to save
	Print    bool   // the button prints the page
	Style    string // primary, danger or empty
	Reason   string // why it is disabled; empty if it is enabled
	Hidden   bool   // the operator may not use it
}

// button returns the button for an action. params are the names and values of the URL parameters
// that identify the action's object. The button is hidden if the operator may not use the action.
func (r *request) button(actionID string, params ...string) button {
	a := r.console.actions[actionID]
	b := button{Label: a.Label, Dialog: withQuery("/actions/"+a.ID, params...), Hidden: r.deniedReason(a) != ""}
	if a.Destructive {
		b.Style = "danger"
	}
	return b
}

func linkButton(label, href string) button { return button{Label: label, Href: href} }

func downloadButton(label, href string) button {
	return button{Label: label, Href: href, Download: true}
}

func (b button) primary() button {
	b.Style = "primary"
	return b
}

func (b button) labeled(label string) button {
	b.Label = label
	return b
}

func (b button) hiddenIf(hidden bool) button {
	b.Hidden = b.Hidden || hidden
	return b
}

// shownButtons returns the buttons that are not hidden.
func shownButtons(all []button) (shown []button) {
	for _, b := range all {
		if !b.Hidden {
			shown = append(shown, b)
		}
	}
	return shown
}

// disabledFor disables the button if reason is not empty. A button that is already disabled keeps
// its first reason.
func (b button) disabledFor(reason string) button { return b.disabledIf(reason != "", reason) }

func (b button) disabledIf(disabled bool, reason string) button {
	if disabled && b.Reason == "" {
		b.Reason = reason
	}
	return b
}

// answers are the buttons that answer a dialog's question.
type answers []answer

type answer struct {
	Button button
	Effect string
}

func (answers) template() string { return "answers" }

// A menu is a pop-up list of buttons.
type menu struct {
	ID, Label string
	Buttons   []button
}

// newMenu returns a menu whose element ID stays the same when the page reloads. buttons must not be empty.
func newMenu(label string, buttons []button) menu {
	return menu{"menu-" + shortDigest(label+buttons[0].Dialog+buttons[0].Href), label, buttons}
}

// meters is a list of named bars that line up.
type meters []meter

type meter struct{ Name, Bar value }

func (meters) template() string { return "meters" }
