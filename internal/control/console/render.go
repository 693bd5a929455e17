package console

import (
	"bytes"
	"crypto/sha256"
	"embed"
	"encoding/hex"
	"html/template"
	"io/fs"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"
	"unicode"

	"muster.internal/api"
)

//go:embed templates static
var files embed.FS

// templatesFor returns templates that link only to the pages that o can open. That depends only on
// the operator's role and on whether they have a selector, so the templates are cached under a
// Caller that holds only those two facts.
func (c *Console) templatesFor(o api.Operator) *template.Template {
	caller := api.Caller{Operator: "any", Role: o.Role}
	if o.Selector != "" {
		caller.Selector = "any"
	}
	t, cached := c.templates.Load(caller)
	if !cached {
		canOpen := func(href string) bool { return c.canOpen(caller, href) }
		t, _ = c.templates.LoadOrStore(caller, parseTemplates(c.now, canOpen))
	}
	return t.(*template.Template)
}

// parseTemplates returns the console's HTML templates. They show times relative to the clock now, and
// omit the links for which canOpen returns false.
func parseTemplates(now func() time.Time, canOpen func(href string) bool) *template.Template {
	t := template.New("")
	t.Funcs(template.FuncMap{
		"render": func(c component) (template.HTML, error) {
			if c == nil {
				return "", nil
			}
			b := new(strings.Builder)
			err := t.ExecuteTemplate(b, c.template(), c)
			return template.HTML(b.String()), err // escaped by the component's template
		},
		"clean":    clean,
		"relative": func(at time.Time) string { return relativeTime(at, now()) },
		"asset":    func(name string) string { return "/static/" + name + "?v=" + assetVersion() },
		"menu":     newMenu,
		"canOpen":  canOpen,
		"shown": func(all []button) []button {
			return slices.DeleteFunc(shownButtons(all), func(b button) bool { return b.Href != "" && !canOpen(b.Href) })
		},
		"digest":  shortDigest,
		"version": func() string { return api.Build },
	})
	return template.Must(t.ParseFS(files, "templates/*.html"))
}

// clean replaces the characters with which an untrusted string could hide or reorder the
// text around it. Templates call clean on all text, apart from the values of inputs.
func clean(s string) string { return api.Mask(s, unicode.ReplacementChar, "\n\t") }

func (r *request) writeHTML(status int, name string, data any) {
	r.console.writeHTML(r.w, r.operator, status, name, data)
}

func (c *Console) writeHTML(w http.ResponseWriter, to api.Operator, status int, name string, data any) {
	b := new(bytes.Buffer)
	if err := c.templatesFor(to).ExecuteTemplate(b, name, data); err != nil {
		c.log.Error("cannot render a console page", "error", err)
		http.Error(w, "internal error; see the musterd log", http.StatusInternalServerError)
		return
	}
	w.Header().Set("Content-Type", "text/html; charset=utf-8")
	limitWrite(w)
	w.WriteHeader(status)
	w.Write(b.Bytes())
}

// assetVersion returns a digest of the static files. It is part of each file's URL, so browsers can
// cache the files until their content changes.
var assetVersion = sync.OnceValue(func() string {
	h := sha256.New()
	fs.WalkDir(files, "static", func(name string, _ fs.DirEntry, _ error) error {
		b, _ := files.ReadFile(name) // fails only for directories
		h.Write(b)
		return nil
	})
	return hex.EncodeToString(h.Sum(nil)[:6])
})

func serveAsset(w http.ResponseWriter, r *http.Request) {
	name := strings.TrimPrefix(r.URL.Path, "/")
	b, err := files.ReadFile(name)
	if err != nil {
		http.NotFound(w, r)
		return
	}
	if r.URL.Query().Get("v") == assetVersion() {
		w.Header().Set("Cache-Control", "max-age=31536000, immutable")
	}
	limitWrite(w)
	http.ServeContent(w, r, name, time.Time{}, bytes.NewReader(b))
}

// shortDigest returns a digest of s that can be used in an element ID.
func shortDigest(s string) string {
	sum := sha256.Sum256([]byte(s))
	return hex.EncodeToString(sum[:10])
}
