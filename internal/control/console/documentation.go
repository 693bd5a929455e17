package console

import (
	"cmp"
	"html/template"
	"io/fs"
	"net/url"
	"path"
	"strings"

	"github.com/yuin/goldmark"
	"github.com/yuin/goldmark/ast"
	"github.com/yuin/goldmark/extension"
	"github.com/yuin/goldmark/parser"
	markdowntext "github.com/yuin/goldmark/text"

	"muster.internal/api"
	"muster.internal/docs"
)

const documentationPath = "/docs/"

// markdown omits raw HTML. It also omits the alignment of table cells, because the content security
// policy forbids style attributes.
var markdown = goldmark.New(
	goldmark.WithExtensions(extension.NewTable(extension.WithTableCellAlignMethod(extension.TableCellAlignNone))),
	goldmark.WithParserOptions(parser.WithAutoHeadingID()),
)

// An article is a page of the documentation. Its HTML is trusted, because it is made from files in the program.
type article struct{ HTML template.HTML }

func (article) template() string { return "article" }

// documentationPage shows a page of the documentation of this version of muster.
func documentationPage(r *request) (*page, error) {
	name := cmp.Or(r.PathValue("name"), "README.md")
	source, err := fs.ReadFile(docs.Pages, name)
	if err != nil {
		return nil, api.Problemf(api.CodeNotFound, "the documentation has no page %.100q", name)
	}
	p := &page{Parent: link("Documentation", documentationPath), Title: name, Static: true}
	root := markdown.Parser().Parse(markdowntext.NewReader(source))
	for _, n := range childrenOf(root) {
		if heading, isHeading := n.(*ast.Heading); isHeading && heading.Level == 1 {
			p.Title = string(heading.Lines().Value(source))
			root.RemoveChild(root, heading)
		}
	}
	resolveLinks(root, name)
	var html strings.Builder
	if err := markdown.Renderer().Render(&html, source, root); err != nil {
		return nil, err
	}
	return p.add(newCard("", article{template.HTML(html.String())})), nil
}

// resolveLinks changes the links below n, which is part of the page with the given name, to the console's URLs. A
// link to a file that the program does not hold becomes plain text, and a picture is removed.
func resolveLinks(n ast.Node, name string) {
	for _, child := range childrenOf(n) {
		resolveLinks(child, name)
		switch child := child.(type) {
		case *ast.Image:
			n.RemoveChild(n, child)
		case *ast.Link:
			if href, exists := documentationHref(name, string(child.Destination)); exists {
				child.Destination = []byte(href)
				continue
			}
			for _, part := range childrenOf(child) {
				n.InsertBefore(n, child, part)
			}
			n.RemoveChild(n, child)
		}
	}
}

// childrenOf returns the children of n in a slice, so that the caller can move or remove them.
func childrenOf(n ast.Node) (children []ast.Node) {
	for child := n.FirstChild(); child != nil; child = child.NextSibling() {
		children = append(children, child)
	}
	return children
}

// documentationHref returns the URL for a link on the page with the given name, and reports whether it leads anywhere.
func documentationHref(name, destination string) (href string, exists bool) {
	u, err := url.Parse(destination)
	if err != nil {
		return "", false
	}
	if u.IsAbs() || u.Path == "" {
		return destination, true
	}
	target := path.Join(path.Dir(name), u.Path)
	info, err := fs.Stat(docs.Pages, target)
	if err != nil {
		return "", false
	}
	u.Path = documentationPath + target
	return u.String(), !info.IsDir()
}
