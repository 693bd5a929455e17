package jinja

import (
	"fmt"
	"io"
	"regexp"
	"slices"
	"strings"

	"github.com/nikolalohinski/gonja/v2/builtins"
	"github.com/nikolalohinski/gonja/v2/config"
	"github.com/nikolalohinski/gonja/v2/exec"
	"github.com/nikolalohinski/gonja/v2/loaders"
	"github.com/nikolalohinski/gonja/v2/tokens"
)

// Limits that turn a template that includes or calls itself into an error, before the stack overflows.
const (
	maxIncludes  = 10000
	maxCallDepth = 200
)

// A renderer renders one template. It is also gonja's loader, through which gonja sees only translated templates.
type renderer struct {
	Environment
	at        Position       // the tag that is being read or run
	root      string         // the name of the outermost template
	rules     syntax         // of the outermost template, whose header applies to all
	main      string         // the translation of the outermost template
	variables map[string]any // those that Environment.Variable has returned
	callbacks []callback
	imported  []string // the templates that an import statement names
	includes  int
	callDepth int
}

// An action is a compiled expression or assignment.
type action func(scope) any

type callback struct {
	at  Position
	run action
}

// renderSource renders a whole template.
func (r *renderer) renderSource(at Position, source string, rules syntax) string {
	r.at, r.rules = at, rules
	if rules == fileSyntax {
		source = strings.ReplaceAll(source, "\r\n", "\n")
		var hasHeader bool
		source, hasHeader = r.rules.readHeader(source)
		if hasHeader {
			at.Line++
		}
	}
	r.main = r.translate(at, source, false)

	callbacks := exec.NewContext(map[string]any{"_run": func(e *exec.Evaluator, arguments *exec.VarArgs) *exec.Value {
		c := r.callbacks[arguments.Args[0].Integer()]
		r.at = c.at
		return exec.AsValue(c.run(scope{r, e.Environment.Context}))
	}})
	environment := &exec.Environment{Context: callbacks, ControlStructures: builtins.ControlStructures}
	template, err := exec.NewTemplate("", config.New(), r, environment)
	if err != nil {
		fail("%s", rootCause(err))
	}
	text, err := template.ExecuteToString(nil)
	if err != nil {
		fail("%s", rootCause(err))
	}

	// Ansible ends the result with at least as many line breaks as the source has.
	finalBreaks := func(s string) int { return len(s) - len(strings.TrimRight(s, "\n")) }
	return text + strings.Repeat("\n", max(0, finalBreaks(source)-finalBreaks(text)))
}

// rootCause returns the last part of one of gonja's errors, whose other parts quote the translated template.
func rootCause(err error) string {
	parts := strings.Split(err.Error(), ": ")
	for _, part := range slices.Backward(parts) {
		if strings.Contains(part, "(Line") {
			message, _, _ := strings.Cut(part, " (Line")
			return message
		}
	}
	return parts[len(parts)-1]
}

func (r *renderer) readTemplate(name, from string) (path, source string) {
	r.includes++
	if r.includes > maxIncludes {
		fail("more than %d templates were included; does %s include itself?", maxIncludes, name)
	}
	path, source, err := r.ReadTemplate(name, from)
	if err != nil {
		fail("cannot read %q: %v", name, err)
	}
	return path, source
}

func (r *renderer) Read(name string) (io.Reader, error) {
	if name == "" {
		return strings.NewReader(r.main), nil
	}
	path, source := r.readTemplate(name, r.root)
	source = strings.ReplaceAll(source, "\r\n", "\n")
	return strings.NewReader(r.translate(Position{path, 1}, source, slices.Contains(r.imported, name))), nil
}

func (r *renderer) Resolve(name string) (string, error)    { return name, nil }
func (r *renderer) Inherit(string) (loaders.Loader, error) { return r, nil }

// callback returns the expression with which a translated template runs an action.
func (r *renderer) callback(run action) string {
	r.callbacks = append(r.callbacks, callback{r.at, run})
	return fmt.Sprintf("_run(%d)", len(r.callbacks)-1)
}

// An openTag is a statement whose end tag has not been read yet.
type openTag struct {
	name  string
	at    Position
	after string // what the translation has after the end tag
}

// A translation is the state of translating one template.
type translation struct {
	*renderer
	open       []openTag
	isImported bool
	isAtStart  bool
	extends    bool
}

// translate returns a template that gonja renders as Jinja2 renders source.
func (r *renderer) translate(at Position, source string, isImported bool) string {
	caller := r.at
	t := translation{renderer: r, isImported: isImported}
	out := new(strings.Builder)
	for _, p := range r.scan(at, strings.TrimSuffix(source, "\n"), r.rules) {
		r.at, t.isAtStart = p.at, out.Len() == 0
		switch p.kind {
		case textPiece:
			out.WriteString(t.print(func(scope) any { return p.text }))
		case expressionPiece:
			out.WriteString(t.print(r.compileOutput(p)))
		case statementPiece:
			out.WriteString(t.statement(p))
		}
	}
	if len(t.open) > 0 {
		last := t.open[len(t.open)-1]
		r.at = last.at
		fail("{%% %s %%} has no {%% end%[1]s %%}", last.name)
	}
	r.at = caller // for the errors that gonja finds in the translation
	return out.String()
}

func (t *translation) print(value action) string {
	return "{{ " + t.callback(func(s scope) any { return output(value(s)) }) + " }}"
}

func (t *translation) do(work func(scope)) string {
	return "{% do " + t.callback(func(s scope) any { work(s); return true }) + " %}"
}

// lateTag matches a whole tag in muster's own syntax, which is not always Jinja: a label can contain a hyphen.
var lateTag = regexp.MustCompile(`^(\w+)(?:\.\w[\w./-]*(?:\s*\|\s*default "(?:[^"\\]|\\.)*")?|[\w.-]*)$`)

// compileOutput compiles a {{ tag }}.
func (r *renderer) compileOutput(p piece) action {
	match := lateTag.FindStringSubmatch(p.text)
	if match == nil || !r.IsLate(match[1]) {
		return compile(p.tokens)
	}
	return func(s scope) any {
		if _, isLate := s.lookUp(match[1]).(late); isLate {
			return late(p.text)
		}
		return compile(p.tokens)(s) // a variable of the template or the module has the same name
	}
}

func compile(list []*tokens.Token) action {
	expression := parseExpression(list)
	return func(s scope) any { return s.evaluate(expression) }
}

// statement translates a {% tag %}.
func (t *translation) statement(p piece) string {
	if len(p.tokens) == 0 {
		fail("the statement is empty")
	}
	name, rest := p.tokens[0].Val, p.tokens[1:]
	t.refuseWhatGonjaSkips(name)
	switch name {
	case "if", "for", "macro", "block", "filter":
		t.open = append(t.open, openTag{name: name, at: p.at})
	case "elif":
		t.requireInside(name, "if")
	case "else":
		t.requireInside(name, "if", "for")
	}

	switch name {
	case "if", "elif":
		condition := compile(rest)
		return fmt.Sprintf("{%% %s %s %%}", name, t.callback(func(s scope) any { return truth(condition(s)) }))
	case "for":
		return t.loop(rest)
	case "set":
		return t.assignment(rest)
	case "do":
		expression := compile(rest)
		return t.do(func(s scope) { expression(s) })
	case "filter":
		t.open[len(t.open)-1].after = t.print(compile(append(tokensOf("_body", "|"), rest...)))
		return "{% set _body %}"
	case "macro":
		return t.macro(rest)
	case "include":
		file := compile(rest)
		// The "with" keeps the included template's assignments from reaching this one.
		return "{% with %}{% include " + t.callback(func(s scope) any { return text(file(s)) }) + " %}{% endwith %}"
	case "import", "from":
		file := compile(rest[:groupEnd(rest, 0)])
		t.imported = append(t.imported, text(file(t.topScope())))
		return "{% " + p.text + " %}"
	case "else", "block", "extends":
		t.extends = t.extends || name == "extends"
		return "{% " + p.text + " %}"
	case "endif", "endfor", "endmacro", "endblock", "endset", "endfilter":
		t.requireInside(name, strings.TrimPrefix(name, "end"))
		closed := t.open[len(t.open)-1]
		t.open = t.open[:len(t.open)-1]
		return "{% " + strings.Replace(name, "filter", "set", 1) + " %}" + closed.after
	}
	fail("the statement {%% %s %%} is not supported; use if, for, set, macro, filter, include, import, extends, block or raw", name)
	return ""
}

// refuseWhatGonjaSkips fails for a statement that Jinja2 would run at this place, and gonja would not.
func (t *translation) refuseWhatGonjaSkips(name string) {
	isAtTopLevel := !slices.ContainsFunc(t.open, func(tag openTag) bool { return tag.name != "if" })
	switch {
	case name == "extends" && !t.isAtStart:
		fail("{%% extends %%} must be the start of its template")
	case t.extends && isAtTopLevel && name != "block":
		fail("after {%% extends %%}, put {%% %s %%} inside a {%% block %%}", name)
	case t.isImported && isAtTopLevel && name == "set":
		fail("an imported template can set variables only inside its macros")
	}
}

func (t *translation) requireInside(name string, parents ...string) {
	if len(t.open) == 0 {
		fail("{%% %s %%} has no {%% %s %%}", name, parents[0])
	}
	if last := t.open[len(t.open)-1]; !slices.Contains(parents, last.name) {
		fail("unexpected {%% %s %%}: the {%% %s %%} of line %d is still open", name, last.name, last.at.Line)
	}
}

// An iteration is one element of a loop, in a form that gonja does not look into.
type iteration struct {
	elements []any
	index    int
}

// loop translates "TARGET in LIST if CONDITION".
func (t *translation) loop(list []*tokens.Token) string {
	targetTokens, _, rest := cut(list, "in")
	listTokens, keyword, conditionTokens := cut(rest, "if")
	target, source := parseExpression(targetTokens), compile(listTokens)
	condition := func(scope) any { return true }
	if keyword != nil {
		condition = compile(conditionTokens)
	}

	iterations := t.callback(func(s scope) any {
		var selected []any
		for _, element := range elements(source(s)) {
			trial := scope{s.renderer, s.locals.Inherit()}
			trial.assign(target, element)
			if truth(condition(trial)) {
				selected = append(selected, element)
			}
		}
		all := []iteration{}
		for i := range selected {
			all = append(all, iteration{selected, i})
		}
		return all
	})
	return "{% for _iteration in " + iterations + " %}" + t.do(func(s scope) {
		current := s.lookUp("_iteration").(iteration)
		s.assign(target, current.elements[current.index])
		s.locals.Set("loop", current.loopVariable())
	})
}

func (it iteration) loopVariable() *Dict {
	i, length := it.index, len(it.elements)
	loop := new(Dict)
	loop.Set("index", i+1)
	loop.Set("index0", i)
	loop.Set("revindex", length-i)
	loop.Set("revindex0", length-i-1)
	loop.Set("first", i == 0)
	loop.Set("last", i == length-1)
	loop.Set("length", length)
	loop.Set("cycle", function(func(c *call) any {
		choices := c.rest()
		return choices[i%len(choices)]
	}))
	if i > 0 {
		loop.Set("previtem", it.elements[i-1])
	}
	if i < length-1 {
		loop.Set("nextitem", it.elements[i+1])
	}
	return loop
}

// assignment translates "TARGET = VALUE", or a TARGET with optional filters, which gets the text up to {% endset %}.
func (t *translation) assignment(list []*tokens.Token) string {
	targetTokens, separator, rest := cut(list, "=", "|")
	target := parseExpression(targetTokens)
	assign := func(value action) string { return t.do(func(s scope) { s.assign(target, value(s)) }) }
	if separator != nil && separator.Type == tokens.Assign {
		return assign(compile(rest))
	}
	body := append(tokensOf("_body"), list[len(targetTokens):]...)
	t.open = append(t.open, openTag{name: "set", at: t.at, after: assign(compile(body))})
	return "{% set _body %}"
}

// macro translates "NAME(PARAMETER, PARAMETER=DEFAULT)".
func (t *translation) macro(list []*tokens.Token) string {
	if !is(list, 1, "(") || groupEnd(list, 1) != len(list) {
		fail("a macro starts like {%% macro NAME(PARAMETERS) %%}")
	}
	var names, parameters []string
	for rest := list[2 : len(list)-1]; len(rest) > 0; {
		var parameter []*tokens.Token
		parameter, _, rest = cut(rest, ",")
		name := parameter[0].Val
		fallback := func(scope) any { return undefined(fmt.Sprintf("the macro's parameter %q was not given", name)) }
		if len(parameter) > 1 {
			fallback = compile(parameter[2:])
		}
		for i := 2; i < len(parameter); i++ {
			if is(parameter, i, names...) {
				fail("the default of %s cannot use another parameter; apply the filter default inside the macro", name)
			}
		}
		names = append(names, name)
		parameters = append(parameters, name+"="+t.callback(fallback))
	}
	return fmt.Sprintf("{%% macro %s(%s) %%}", list[0].Val, strings.Join(parameters, ", "))
}
