package console

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"net/http"
	"slices"
	"strings"

	"muster.internal/api"
)

// An action is something that an operator can do. The browser shows it as a dialog.
type action struct {
	ID    string // last segment of its URL
	Label string // text of its button
	// Operation is what the action calls. Its declaration decides who is offered the action.
	Operation *api.Operation
	// AlsoNeeds is a permission that the operation requires only for this use of it.
	AlsoNeeds api.Action
	// Reason adds an optional reason for the audit log. The equivalent command must accept --reason.
	Reason bool
	// Destructive actions are shown in red, and run only if what the dialog displayed is
	// still true.
	Destructive bool
	// DryRun tries the operation, which must support that, on every change of the input. The dialog
	// then shows a refusal or an impact before the operator submits it.
	DryRun bool
	// Build describes the dialog. It is called when the dialog opens, whenever a field
	// changes and on submission, and must not change anything itself.
	Build func(r *request, d *dialog) error

	machineBlocker func(api.MachineView) string // see machineAction
}

// A dialog is one state of an action's form.
type dialog struct {
	Title   string // default: the action's label
	Subject string // name of the object
	Text    string // what the action does
	// Details shows the affected objects. For a destructive action, it must not contain
	// values that change by themselves, such as the time of the last heartbeat.
	Details []component
	Fields  []*field // added by the methods in form.go
	// Consequences are like Details, but follow from the input. They are shown below the fields, so
	// that they cannot push the field that caused them out of view.
	Consequences []component
	// Preview shows the expected result of the input, below the fields. Unlike Details, it
	// may change by itself.
	Preview  []component
	Appendix component // something long, shown last so that it hides no warning
	Command  string    // the equivalent command line; see command.go
	Submit   string    // text of the submit button; default: the action's label
	Blocked  string    // why the action cannot be submitted
	Wide     bool
	// ShownTime returns with the form, so that an action can confirm the time that the operator saw.
	ShownTime string
	ReadOnly  bool // there is nothing to submit
	// Run makes the change. It must pass ctx to the API, because it may be a dry run.
	Run func(ctx context.Context) error

	// Done is the message after Run has succeeded. Build or Run sets it, and optionally one
	// of Location, a page to go to, and Result, which keeps the dialog open.
	Done     string
	Location string
	Result   []component

	// The framework sets the remaining fields.
	Action, CSRF   string
	Back           string // URL of the dialog that led to this one
	IdempotencyKey string
	Destructive    bool
	Revision       string
	Selected       string // see selectList
	Impacts        []api.Impact
	Error          string

	request  *request
	commands []string           // the lines of Command, if it has one for each object
	impact   *api.ImpactPreview // set by previewImpact
}

// Names of the form fields that every dialog has.
const (
	revisionField    = "revision"
	previewField     = "preview"
	typingField      = "typing" // in a preview, the name of the one-line field that has the focus
	shownTimeField   = "shown-time"
	impactField      = "accept-impact"
	idempotencyField = "idempotency-key"
)

// fromParam names the action whose dialog led to this one. It takes the same objects.
const fromParam = "from"

// confirmedModules returns the modules whose impact the operator accepted, for the Confirm
// field of a request. In a dry run it returns none, so that the API lists all impacts.
func (d *dialog) confirmedModules(ctx context.Context) []string {
	if api.IsDryRun(ctx) {
		return nil
	}
	return d.request.PostForm[impactField]
}

func (r *request) deniedReason(a *action) string {
	unlimited := r.operator.Caller()
	unlimited.Selector = ""
	switch {
	case !a.Operation.Permits(unlimited), a.AlsoNeeds != "" && !r.may(a.AlsoNeeds):
		return "You are signed in as a " + string(r.operator.Role) + ", who may not do this."
	case !a.Operation.Permits(r.operator.Caller()):
		return "This concerns the whole fleet, and you are limited to " + r.operator.Selector + "."
	}
	return ""
}

// maxCommandBytes omits the equivalent command of hundreds of objects, which nobody would paste.
const maxCommandBytes = 16 << 10

// serveAction opens a dialog (GET), updates it after a field has changed (POST with
// "preview"), or submits it (POST).
func serveAction(r *request) {
	a := r.console.actions[r.PathValue("action")]
	if a == nil {
		http.NotFound(r.w, r.Request)
		return
	}
	d := &dialog{
		Title:       a.Label,
		Submit:      a.Label,
		Action:      r.URL.RequestURI(),
		CSRF:        r.csrf,
		Destructive: a.Destructive,
		request:     r,
	}
	if d.IdempotencyKey = r.PostForm.Get(idempotencyField); d.IdempotencyKey == "" {
		d.IdempotencyKey = rand.Text()
	}
	if from := r.console.actions[r.query(fromParam)]; from != nil {
		d.Back = r.withSelection(from.ID, "")
	}
	submitted := r.Method == http.MethodPost && !r.PostForm.Has(previewField)
	err := d.selectList()
	if err == nil {
		err = a.Build(r, d)
	}
	if a.Reason && (d.Run != nil || len(d.Fields) > 0) {
		d.offerReason()
	}
	if len(d.Command) > maxCommandBytes {
		d.Command = ""
	}
	if err != nil {
		d.Run = nil
	} else {
		d.check(a)
	}
	if err == nil && submitted {
		if err = d.submit(); err == nil {
			r.writeHTML(http.StatusOK, "dialog-done", d)
			return
		}
	}
	status := http.StatusOK
	if err != nil {
		problem := r.console.toProblem(err)
		d.showProblem(problem)
		if submitted {
			status = problem.Status
		}
	}
	if reason := r.deniedReason(a); reason != "" {
		d.Blocked = reason
	}
	r.writeHTML(status, "dialog", d)
}

// check makes a dry run, if the action has one, and computes the dialog's revision.
func (d *dialog) check(a *action) {
	var err error
	if a.DryRun && d.Blocked == "" && d.Run != nil {
		err = d.Run(api.WithDryRun(d.request.ctx))
		d.Impacts = api.ImpactsOf(err)
		if d.Impacts == nil && (api.IsCode(err, api.CodeConflict) || isNotFound(err)) {
			d.Blocked = sentence(d.request.console.toProblem(err).Detail)
		}
		if !isRefusal(err) {
			d.previewImpact(d.Run)
		}
	}
	if d.request.PostForm.Has(previewField) {
		d.showInvalidInput(err)
	}
	d.showImpact()
	for _, i := range d.Impacts {
		if i.AbandonsData {
			d.namedConfirmation("abandon-"+i.Module, api.ImpactKind(i.Module)+"'s name", i.Module)
		}
	}
	if d.Destructive || len(d.Impacts) > 0 {
		displayed, _ := json.Marshal([]any{d.Subject, d.Details, d.Consequences, d.Impacts}) // plain data
		d.Revision += string(displayed)
	}
	d.Revision = shortDigest(d.Revision)
}

// showInvalidInput reports what the dialog and its dry run found wrong. It spares the fields that
// are empty or being typed in, and confirmations.
func (d *dialog) showInvalidInput(dryRun error) {
	typing := d.request.PostForm.Get(typingField)
	finished := func(f *field) bool {
		return f.Kind != "confirmation" && f.Name != typing && f.Error == "" && strings.TrimSpace(f.Value) != ""
	}
	complete := typing == ""
	for _, f := range d.Fields {
		if f.invalid != "" && finished(f) {
			f.Error = sentence(f.invalid)
		}
		complete = complete && f.invalid == ""
	}
	if !api.IsCode(dryRun, api.CodeInvalid) {
		return
	}
	problem := d.request.console.toProblem(dryRun)
	if complete {
		d.showProblem(problem)
		return
	}
	for _, e := range problem.Errors {
		if f := d.fieldOf(e); f != nil && finished(f) {
			f.Error = sentence(e.Message)
		}
	}
}

// fieldOf returns the field that an error of the API is about, or nil.
func (d *dialog) fieldOf(e api.FieldError) *field {
	// The API names fields as in "body.networks[0].prefix".
	name, _, _ := strings.Cut(strings.TrimPrefix(e.Field, "body."), "[")
	if i := slices.IndexFunc(d.Fields, func(f *field) bool { return f.Name == name }); i >= 0 {
		return d.Fields[i]
	}
	return nil
}

// submit runs the action if its input is valid and the operator has seen its current
// revision.
func (d *dialog) submit() error {
	invalid := api.Problemf(api.CodeInvalid, "the request is not valid")
	for _, f := range d.Fields {
		if f.invalid != "" {
			invalid.Errors = append(invalid.Errors, api.FieldError{Field: f.Name, Message: f.invalid})
		}
	}
	switch {
	case len(invalid.Errors) > 0:
		return invalid
	case d.Blocked != "" || d.Run == nil:
		return errBlocked
	}
	if err := d.checkInitialValues(); err != nil {
		return err
	}
	if d.Revision != d.request.PostForm.Get(revisionField) {
		return api.Problemf(api.CodeConflict, "nothing was changed, because the details are no longer those that you saw; "+
			"review them and submit again")
	}
	return d.Run(api.WithIdempotencyKey(d.request.ctx, d.IdempotencyKey))
}

// checkInitialValues refuses, once, to overwrite a value that has changed since its field was
// filled in. The revision cannot do this: each preview renews it, but keeps the fields.
func (d *dialog) checkInitialValues() error {
	stale := api.Problemf(api.CodeConflict, "a value has changed")
	for _, f := range d.Fields {
		if f.Initial != f.current {
			f.Initial = f.current
			stale.Errors = append(stale.Errors, api.FieldError{
				Field: f.Name,
				Message: "nothing was saved, because this was changed elsewhere after the dialog opened; " +
					"reopen the dialog to see the new value, or submit again to overwrite it",
			})
		}
	}
	if len(stale.Errors) == 0 {
		return nil
	}
	return stale
}

// errBlocked needs no message, because the dialog shows the reason.
var errBlocked = api.Problemf(api.CodeConflict, "")

// showProblem marks invalid fields, and shows the rest of a problem above the buttons.
func (d *dialog) showProblem(p *api.Problem) {
	if len(p.Impacts) > 0 {
		d.Impacts = p.Impacts
		d.Error = "Nothing was changed. Accept each impact to continue."
		return
	}
	var messages []string
	if len(p.Errors) == 0 && !errors.Is(p, errBlocked) {
		messages = append(messages, sentence(p.Detail))
	}
	for _, e := range p.Errors {
		if f := d.fieldOf(e); f != nil {
			f.Error = sentence(e.Message)
		} else {
			messages = append(messages, sentence(e.Field+": "+e.Message))
		}
	}
	d.Error = strings.Join(messages, " ")
}

// FieldsOf returns the fields of one section of the dialog: basic, advanced or confirmation.
func (d *dialog) FieldsOf(section string) (fields []*field) {
	for _, f := range d.Fields {
		in := "basic"
		if f.Kind == "confirmation" {
			in = f.Kind
		} else if f.Advanced {
			in = "advanced"
		}
		if in == section {
			fields = append(fields, f)
		}
	}
	return fields
}

// CanSubmit reports whether the submit button is enabled.
func (d *dialog) CanSubmit() bool { return d.Blocked == "" && d.Run != nil }

// errorOf discards the result of an API call.
func errorOf[T any](_ T, err error) error { return err }
