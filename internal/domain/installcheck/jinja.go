package installcheck

import (
	"fmt"
	"regexp"
	"slices"
	"strings"
)

// placeholder stands for the value of an expression in the outline of a template.
const placeholder = "jinja-expression"

var (
	jinjaStart = regexp.MustCompile(`\{[{%#]`)
	// jinjaToken matches a string, a bracket or any other character of a tag.
	jinjaToken = regexp.MustCompile(`^(?s:"(?:[^"\\]|\\.)*"|'(?:[^'\\]|\\.)*'|.)`)
	// jinjaOperand matches the start of an expression.
	jinjaOperand = regexp.MustCompile(`^[\pL\d_"'(\[{+-]`)
	jinjaName    = regexp.MustCompile(`^\w*`)
	jinjaEndRaw  = regexp.MustCompile(`\{%[-+]?\s*endraw\s*[-+]?%\}`)
	// jinjaGoSyntax matches what only templates of Go have, such as {{json .Config}} or {{$x}}.
	jinjaGoSyntax = regexp.MustCompile(`[$?@\\;#&^` + "`" +
		`]|^(json|range|index|printf?|println|len|template|with|if|join) +\.`)
)

var (
	jinjaBlocks     = []string{"if", "for", "macro", "call", "filter", "block", "with", "autoescape"}
	jinjaStatements = []string{"set", "do", "include", "import", "from", "extends", "print"}
)

// outlineTemplate returns the text of a Jinja template without its statements and comments, and with a
// placeholder for each expression. It finds the usual mistakes, but does not parse expressions. With any
// mistake, cloud-init drops the whole template. The first line of text is line 2 of the user data.
func outlineTemplate(text string) (outline string, isDynamic bool, err error) {
	var out strings.Builder
	var open []string
	for rest := text; ; {
		at := jinjaStart.FindStringIndex(rest)
		if at == nil {
			if len(open) > 0 {
				return "", false, fmt.Errorf("its Jinja template lacks {%% end%s %%}", open[len(open)-1])
			}
			return out.String() + rest, isDynamic, nil
		}
		out.WriteString(rest[:at[0]])
		kind, start := rest[at[0]+1], len(text)-len(rest)+at[0]
		tag, after, ok := cutTag(rest[at[1]:], kind)
		name := jinjaName.FindString(tag)
		switch {
		case !ok || kind == '#':
		case kind == '{':
			ok = jinjaOperand.MatchString(tag) && !jinjaGoSyntax.MatchString(tag)
			isDynamic = true
			out.WriteString(placeholder)
		case name == "raw":
			end := jinjaEndRaw.FindStringIndex(after)
			if ok = end != nil; ok {
				out.WriteString(after[:end[0]])
				after = after[end[1]:]
			}
		case slices.Contains(jinjaBlocks, name), name == "set" && !strings.Contains(tag, "="):
			open, isDynamic = append(open, name), true
		case name == "else" || name == "elif":
			ok = len(open) > 0
		case strings.HasPrefix(name, "end"):
			if ok = len(open) > 0 && name == "end"+open[len(open)-1]; ok {
				open = open[:len(open)-1]
			}
		default:
			ok, isDynamic = slices.Contains(jinjaStatements, name), true
		}
		if !ok {
			return "", false, fmt.Errorf("line %d is not valid Jinja, so cloud-init would drop the whole template; "+
				"put text that is not meant for Jinja between {%% raw %%} and {%% endraw %%}",
				2+strings.Count(text[:start], "\n"))
		}
		rest = after
	}
}

// cutTag returns the content of the tag that text continues, with its strings emptied, and the text after it.
func cutTag(text string, kind byte) (tag, after string, closed bool) {
	if kind == '#' {
		_, after, closed = strings.Cut(text, "#}")
		return "", after, closed
	}
	var content strings.Builder
	end := map[byte]string{'{': "}}", '%': "%}"}[kind]
	for depth := 0; text != "" && depth >= 0; {
		if depth == 0 && strings.HasPrefix(text, end) {
			return strings.TrimSpace(strings.Trim(content.String(), "-+")), text[len(end):], true
		}
		token := jinjaToken.FindString(text)
		switch text = text[len(token):]; {
		case token == `"` || token == "'":
			return "", "", false
		case token[0] == '"' || token[0] == '\'':
			token = `""`
		case strings.Contains("([{", token):
			depth++
		case strings.Contains(")]}", token):
			depth--
		}
		content.WriteString(token)
	}
	return "", "", false
}

// jinjaStructure matches a tag that can add, remove or join lines: a statement, a comment, or an expression that
// begins a line, strips white space or continues on the next line.
var jinjaStructure = regexp.MustCompile(`(?m)\{[%#]|^\s*\{\{|\{\{-|-\}\}|\{\{[^}]*$`)

// isFixedLine reports whether a line of a template, counted from 1, is the same in the structure of every result.
func isFixedLine(template string, line int) bool {
	lines := strings.SplitAfter(template, "\n")
	lines = lines[:min(line, len(lines))]
	return !slices.ContainsFunc(lines, jinjaStructure.MatchString) && !jinjaStart.MatchString(lines[len(lines)-1])
}
