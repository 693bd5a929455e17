package installcheck

import (
	"fmt"
	"regexp"
	"slices"
	"strings"
)

// placeholder is the text that outlineTemplate puts in place of each Jinja expression.
const placeholder = "jinja-expression"

var (
	jinjaStart = regexp.MustCompile(`\{[{%#]`)
	// jinjaToken matches a string, a bracket or any other character of a tag.
	jinjaToken = regexp.MustCompile(`^(?s:"(?:[^"\\]|\\.)*"|'(?:[^'\\]|\\.)*'|.)`)
	// jinjaOperand matches the start of an expression.
	jinjaOperand = regexp.MustCompile(`^[\pL\d_"'(\[{+-]`)
	jinjaName    = regexp.MustCompile(`^\w*`)
	jinjaEndRaw  = regexp.MustCompile(`\{%[-+]?\s*endraw\s*[-+]?%\}`)
	// jinjaGoSyntax matches syntax that Go templates have and Jinja lacks, such as {{json .Config}} or {{$x}}.
	jinjaGoSyntax = regexp.MustCompile(`[$?@\\;#&^` + "`" +
		`]|^(json|range|index|printf?|println|len|template|with|if|join) +\.`)
)

var (
	jinjaBlocks     = []string{"if", "for", "macro", "call", "filter", "block", "with", "autoescape"}
	jinjaStatements = []string{"set", "do", "include", "import", "from", "extends", "print"}
)

// outlineTemplate returns the text of a Jinja template without its statements and comments, and with a
// placeholder for each expression. isDynamic reports whether the template has any expression or statement.
//
// cloud-init drops the whole template if it has a mistake, so outlineTemplate returns an error for the
// usual ones. It does not parse expressions. In errors, the first line of the argument is numbered 2,
// because line 1 of the user data is its header.
func outlineTemplate(text string) (outline string, isDynamic bool, err error) {
	var out strings.Builder
	var open []string // the names of the open blocks, innermost last
	for rest := text; ; {
		at := jinjaStart.FindStringIndex(rest)
		if at == nil {
			if len(open) > 0 {
				return "", false, fmt.Errorf("its Jinja template lacks {%% end%s %%}", open[len(open)-1])
			}
			return out.String() + rest, isDynamic, nil
		}
		out.WriteString(rest[:at[0]])

		kind := rest[at[0]+1]                  // '{' for an expression, '%' for a statement, '#' for a comment
		start := len(text) - len(rest) + at[0] // the tag's offset in text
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
			ok = end != nil
			if ok {
				out.WriteString(after[:end[0]])
				after = after[end[1]:]
			}
		case slices.Contains(jinjaBlocks, name), name == "set" && !strings.Contains(tag, "="):
			open = append(open, name)
			isDynamic = true
		case name == "else" || name == "elif":
			ok = len(open) > 0
		case strings.HasPrefix(name, "end"):
			ok = len(open) > 0 && name == "end"+open[len(open)-1]
			if ok {
				open = open[:len(open)-1]
			}
		default:
			ok = slices.Contains(jinjaStatements, name)
			isDynamic = true
		}
		if !ok {
			return "", false, fmt.Errorf("line %d is not valid Jinja, so cloud-init would drop the whole template; "+
				"put text that is not meant for Jinja between {%% raw %%} and {%% endraw %%}",
				2+strings.Count(text[:start], "\n"))
		}
		rest = after
	}
}

// cutTag reads one Jinja tag. The argument text starts just after the tag's opening delimiter, and the
// argument kind is that delimiter's second character. It returns the tag's content, with each string
// literal replaced by "", the text after the tag, and whether the tag ends properly.
func cutTag(text string, kind byte) (tag, after string, closed bool) {
	if kind == '#' {
		_, after, closed = strings.Cut(text, "#}")
		return "", after, closed
	}
	var content strings.Builder
	end := "}}"
	if kind == '%' {
		end = "%}"
	}
	for depth := 0; text != "" && depth >= 0; {
		if depth == 0 && strings.HasPrefix(text, end) {
			// A "-" or "+" next to a delimiter only controls white space, so drop it.
			return strings.TrimSpace(strings.Trim(content.String(), "-+")), text[len(end):], true
		}
		token := jinjaToken.FindString(text)
		text = text[len(token):]
		switch {
		case token == `"` || token == "'": // a string that is never closed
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

// isFixedLine reports whether a line of a template, counted from 1, is certain to appear unchanged and at
// the same position in the rendered text. That requires that the line has no tag, and that no earlier
// tag can add, remove or join lines.
func isFixedLine(template string, line int) bool {
	lines := strings.SplitAfter(template, "\n")
	lines = lines[:min(line, len(lines))]
	return !slices.ContainsFunc(lines, jinjaStructure.MatchString) && !jinjaStart.MatchString(lines[len(lines)-1])
}
