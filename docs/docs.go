// Package docs holds the pages of the documentation that the web console serves, so that a site needs no
// internet access to read them. It leaves out the pictures, and the pages for contributors.
package docs

import "embed"

// Pages holds Markdown files, by their paths below this directory.
//
//go:embed README.md security.md concepts/*.md how-to/*.md reference/*.md tutorials/*.md
var Pages embed.FS
