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

// A method is a method of one of the service interfaces in package api.
type method struct {
	Service, Name string
	Args          []*argument // without the context
	Result        string      // the type; empty if the method returns only an error
}

// An operation is an api.Operation together with the method of the same name. For a Custom
// operation, whose code is written by hand, only the name is set.
type operation struct {
	method
	Custom     bool
	BodySchema string

	bareList bool     // a slice result is sent as a JSON array, not as {"items": [...]}
	literal  ast.Expr // the api.Operation in the source
}

// An argument is an argument of a method, and its place in a request.
type argument struct {
	Type  string
	Place string // path, query, json (a field of the body), body or filter
	Key   string // its name in that place; empty for a body or filter
	Tag   string // the struct tag of its field on the server

	declared string // its name in the service interface
}

var placeholder = regexp.MustCompile(`\{(\w+)\}`)

// placeArguments decides in which part of the request each argument travels. route is the operation's
// Route, such as "GET /v1/nodes/{id}", and params maps names of arguments to their struct tags.
func (o *operation) placeArguments(route string, params map[string]string) error {
	var unfilled []string // the placeholders in the route that no argument fills yet
	for _, m := range placeholder.FindAllStringSubmatch(route, -1) {
		unfilled = append(unfilled, m[1])
	}

	// Arguments in params go where their tags say.
	for name, tag := range params {
		i := slices.IndexFunc(o.Args, func(a *argument) bool { return a.declared == name })
		if i < 0 {
			return fmt.Errorf("the method has no argument %s", name)
		}
		a := o.Args[i]
		hasPlace := a.setTag(tag)
		if !hasPlace || (a.Place == "path" && !slices.Contains(unfilled, a.Key)) {
			return fmt.Errorf("argument %s needs a query tag, a json tag, or the path tag of a placeholder", name)
		}
		if a.Place == "path" {
			unfilled = slices.DeleteFunc(unfilled, func(key string) bool { return key == a.Key })
		}
	}

	// Other strings fill the remaining placeholders in order. An argument of a named type is the
	// body or, if the HTTP method has no body, a filter whose fields have path and query tags.
	verb, _, _ := strings.Cut(route, " ")
	for _, a := range o.Args {
		isBuiltIn := !strings.Contains(a.Type, ".") // named types have a package prefix, such as "api."
		isVariadic := strings.HasPrefix(a.Type, "...")
		switch {
		case a.Place != "":
		case a.Type == "string" && len(unfilled) > 0:
			a.setTag(fmt.Sprintf(`path:%q maxLength:"64"`, unfilled[0]))
			unfilled = unfilled[1:]
		case isBuiltIn || isVariadic || a.Type == "time.Duration":
			return fmt.Errorf("argument %s has no place in the request; list it in Params", a.declared)
		case verb == "POST", verb == "PUT", verb == "PATCH":
			a.Place = "body"
		default:
			a.Place = "filter"
			unfilled = nil // the filter's fields fill the remaining placeholders
		}
	}

	bodies := len(o.Placed("body"))
	hasBodyFields := len(o.Placed("json")) > 0
	if hasBodyFields {
		bodies++ // the fields together form one body
	}
	switch {
	case len(unfilled) > 0:
		return fmt.Errorf("no argument fills {%s}", unfilled[0])
	case bodies > 1:
		return errors.New("the request would have more than one body")
	case hasBodyFields != (o.BodySchema != ""):
		return errors.New("it must have a BodySchema exactly if an argument has a json tag")
	}
	return nil
}

// setTag sets the argument's Place, Key and Tag from a struct tag. It returns false if the tag has
// none of the keys path, query and json.
func (a *argument) setTag(tag string) bool {
	for _, place := range []string{"path", "query", "json"} {
		if key := reflect.StructTag(tag).Get(place); key != "" {
			a.Key, _, _ = strings.Cut(key, ",") // without options such as omitempty
			a.Place, a.Tag = place, tag
			return true
		}
	}
	return false
}

// Placed returns the arguments that are sent in the given parts of the request (see argument.Place),
// grouped in the order in which the parts are given.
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

// Item returns the element type of the result, if the result is a slice that is sent as
// {"items": [...]}. Otherwise it returns "".
func (o *operation) Item() string {
	if item, isSlice := strings.CutPrefix(o.Result, "[]"); isSlice && !o.bareList {
		return item
	}
	return ""
}

// ReturnsPage reports whether the result is an api.Page.
func (o *operation) ReturnsPage() bool { return strings.HasPrefix(o.Result, "api.Page[") }

// Name returns the argument's name in generated methods. Those already use c for the client and k
// for the call, so an argument with either name is renamed.
func (a *argument) Name() string {
	if a.declared == "c" || a.declared == "k" {
		return "arg"
	}
	return a.declared
}

// Field returns the name of the argument's field in the server's input struct.
func (a *argument) Field() string { return strings.ToUpper(a.declared[:1]) + a.declared[1:] }

// FieldType returns the type of the argument's field in the server's input struct.
func (a *argument) FieldType() string { return strings.Replace(a.Type, "...", "[]", 1) }

// Selector returns the expression, relative to the server's input struct, that passes the argument to
// the service's method.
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
