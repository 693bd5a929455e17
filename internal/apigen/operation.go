package main

import (
	"errors"
	"fmt"
	"go/ast"
	"reflect"
	"regexp"
	"slices"
	"strings"
)

// A method belongs to a service interface.
type method struct {
	Service, Name string
	Args          []*argument // without the context
	Result        string      // the type; empty if the method returns only an error
}

// An operation is an api.Operation and its method. A custom one has only a name.
type operation struct {
	method
	Custom     bool
	BodySchema string

	bareList bool
	literal  ast.Expr
}

// An argument is an argument of a method, and its place in a request.
type argument struct {
	Type  string
	Place string // path, query, json (a field of the body), body or filter
	Key   string // its name in that place; empty for a body or filter
	Tag   string

	declared string
}

var placeholder = regexp.MustCompile(`\{(\w+)\}`)

// placeArguments decides where each argument travels.
func (o *operation) placeArguments(route string, params map[string]string) error {
	var open []string // placeholders that params does not fill
	for _, m := range placeholder.FindAllStringSubmatch(route, -1) {
		open = append(open, m[1])
	}
	for name, tag := range params {
		i := slices.IndexFunc(o.Args, func(a *argument) bool { return a.declared == name })
		if i < 0 {
			return fmt.Errorf("the method has no argument %s", name)
		}
		a := o.Args[i]
		if !a.setTag(tag) || a.Place == "path" && !slices.Contains(open, a.Key) {
			return fmt.Errorf("argument %s needs a query tag, a json tag, or the path tag of a placeholder", name)
		}
		open = slices.DeleteFunc(open, func(key string) bool { return a.Place == "path" && key == a.Key })
	}
	verb, _, _ := strings.Cut(route, " ")
	for _, a := range o.Args {
		switch {
		case a.Place != "":
		case a.Type == "string" && len(open) > 0:
			a.setTag(fmt.Sprintf(`path:%q maxLength:"64"`, open[0]))
			open = open[1:]
		case !strings.Contains(a.Type, ".") || a.Type == "time.Duration" || strings.HasPrefix(a.Type, "..."):
			return fmt.Errorf("argument %s has no place in the request; list it in Params", a.declared)
		case verb == "POST", verb == "PUT", verb == "PATCH":
			a.Place = "body"
		default:
			a.Place, open = "filter", nil // its fields fill the rest
		}
	}
	switch fields := len(o.Placed("json")); {
	case len(open) > 0:
		return fmt.Errorf("no argument fills {%s}", open[0])
	case len(o.Placed("body"))+min(fields, 1) > 1:
		return errors.New("the request would have more than one body")
	case (fields > 0) != (o.BodySchema != ""):
		return errors.New("it must have a BodySchema exactly if an argument has a json tag")
	}
	return nil
}

// setTag places a according to tag, and reports whether that names a place.
func (a *argument) setTag(tag string) bool {
	for _, place := range []string{"path", "query", "json"} {
		if key := reflect.StructTag(tag).Get(place); key != "" {
			name, _, _ := strings.Cut(key, ",") // without options such as omitempty
			a.Place, a.Key, a.Tag = place, name, tag
			return true
		}
	}
	return false
}

// Placed returns the arguments that travel in the given places, in that order.
func (o *operation) Placed(places ...string) (args []*argument) {
	for _, place := range places {
		for _, a := range o.Args {
			if a.Place == place {
				args = append(args, a)
			}
		}
	}
	return args
}

// Item returns the type of the elements of a result that travels as {"items": [...]}, or "".
func (o *operation) Item() string {
	if item, isSlice := strings.CutPrefix(o.Result, "[]"); isSlice && !o.bareList {
		return item
	}
	return ""
}

// ReturnsPage reports whether the result is an api.Page.
func (o *operation) ReturnsPage() bool { return strings.HasPrefix(o.Result, "api.Page[") }

// Name returns the name of a in generated methods, where c is the client and k its call.
func (a *argument) Name() string {
	if a.declared == "c" || a.declared == "k" {
		return "arg"
	}
	return a.declared
}

// Field returns the name of the field that holds a on the server.
func (a *argument) Field() string { return strings.ToUpper(a.declared[:1]) + a.declared[1:] }

// FieldType returns the type of that field.
func (a *argument) FieldType() string { return strings.Replace(a.Type, "...", "[]", 1) }

// Selector returns the expression that passes a to the method, relative to the server's input.
func (a *argument) Selector() string {
	switch {
	case a.Place == "body":
		return "Body"
	case a.Place == "filter":
		return strings.TrimPrefix(a.Type, "api.")
	case a.Place == "json":
		return "Body." + a.Field()
	case strings.HasPrefix(a.Type, "..."):
		return a.Field() + "..."
	}
	return a.Field()
}
