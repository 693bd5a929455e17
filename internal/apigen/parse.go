package main

import (
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
)

// An apiPackage holds the service methods and operations of package api, in the order of its source.
type apiPackage struct {
	Methods    []method
	Operations []*operation

	constants map[string]ast.Expr // the values of the package's constants and variables, by name
}

// parsePackage reads the service interfaces and the operations in dir, and pairs each operation with
// the method of the same name.
func parsePackage(dir string) (*apiPackage, error) {
	names, err := filepath.Glob(filepath.Join(dir, "*.go"))
	if err != nil {
		return nil, err
	}
	pkg := &apiPackage{constants: map[string]ast.Expr{}}
	for _, name := range names {
		if strings.HasSuffix(name, "_test.go") || strings.HasSuffix(name, "_gen.go") {
			continue
		}
		file, err := parser.ParseFile(token.NewFileSet(), name, nil, parser.SkipObjectResolution)
		if err != nil {
			return nil, err
		}
		ast.Inspect(file, pkg.collect)
	}
	for _, o := range pkg.Operations {
		if err := pkg.resolve(o); err != nil {
			return nil, fmt.Errorf("api.Op%s: %w", o.Name, err)
		}
	}
	return pkg, nil
}

// collect records n if it declares a service, an operation or a constant. It is a callback for
// ast.Inspect, and descends only into package-level declarations.
func (pkg *apiPackage) collect(n ast.Node) (descend bool) {
	switch n := n.(type) {
	case *ast.TypeSpec:
		if service, ok := n.Type.(*ast.InterfaceType); ok && strings.HasSuffix(n.Name.Name, "Service") {
			for _, m := range service.Methods.List {
				if signature, ok := m.Type.(*ast.FuncType); ok {
					pkg.Methods = append(pkg.Methods, parseMethod(n.Name.Name, m.Names[0].Name, signature))
				}
			}
		}
	case *ast.ValueSpec:
		for i, value := range n.Values {
			name := n.Names[i].Name
			pkg.constants[name] = value
			if address, ok := value.(*ast.UnaryExpr); ok && strings.HasPrefix(types.ExprString(value), "&Operation{") {
				o := &operation{method: method{Name: strings.TrimPrefix(name, "Op")}, literal: address.X}
				pkg.Operations = append(pkg.Operations, o)
			}
		}
	case *ast.File, *ast.GenDecl:
		return true
	}
	return false
}

// parseMethod describes a service's method, which takes a context first and returns an error last.
func parseMethod(service, name string, signature *ast.FuncType) method {
	m := method{Service: service, Name: name}
	for _, field := range signature.Params.List[1:] { // after the context
		for _, name := range field.Names {
			m.Args = append(m.Args, &argument{declared: name.Name, Type: qualify(field.Type)})
		}
	}
	if results := signature.Results.List; len(results) == 2 {
		m.Result = qualify(results[0].Type)
	}
	return m
}

// unqualifiedType matches the first letter of an exported type name that has no package before it.
var unqualifiedType = regexp.MustCompile(`(^|\.\.\.|[^.\w])([A-Z])`)

// qualify returns a type as it is written outside package api.
func qualify(t ast.Expr) string {
	return unqualifiedType.ReplaceAllString(types.ExprString(t), "${1}api.${2}")
}

// resolve fills in o from its api.Operation literal and from the service method that has o's name. An
// operation marked Custom needs no method, and only o.Custom is set for it.
func (pkg *apiPackage) resolve(o *operation) error {
	fields := pkg.elements(o.literal)
	o.Custom = pkg.text(fields["Custom"]) == "true"
	if o.Custom {
		return nil
	}
	o.BodySchema = pkg.text(fields["BodySchema"])
	o.bareList = pkg.text(fields["BareList"]) == "true"
	params := map[string]string{}
	for name, tag := range pkg.elements(fields["Params"]) {
		params[name] = pkg.text(tag)
	}
	for _, m := range pkg.Methods {
		if m.Name == o.Name {
			o.method = m
			return o.placeArguments(pkg.text(fields["Route"]), params)
		}
	}
	return fmt.Errorf("no service has a method %s; add it, or set Custom", o.Name)
}

// elements returns the elements of a struct or map literal by their keys.
func (pkg *apiPackage) elements(e ast.Expr) map[string]ast.Expr {
	all := map[string]ast.Expr{}
	if literal, ok := e.(*ast.CompositeLit); ok {
		for _, element := range literal.Elts {
			if pair, ok := element.(*ast.KeyValueExpr); ok {
				all[strings.Trim(types.ExprString(pair.Key), `"`)] = pair.Value
			}
		}
	}
	return all
}

// text evaluates a string literal, true, false, or a constant with such a value. It returns "" for
// other expressions, and for nil.
func (pkg *apiPackage) text(e ast.Expr) string {
	switch e := e.(type) {
	case *ast.BasicLit:
		s, _ := strconv.Unquote(e.Value)
		return s
	case *ast.Ident:
		if value, ok := pkg.constants[e.Name]; ok {
			return pkg.text(value)
		}
		return e.Name // true or false
	}
	return ""
}
