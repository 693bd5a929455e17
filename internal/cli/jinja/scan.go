package jinja

import (
	"regexp"
	"strconv"
	"strings"
	"unicode"

	"github.com/nikolalohinski/gonja/v2/tokens"
)

// A syntax says which tags a text can have.
type syntax struct {
	tagStart     *regexp.Regexp
	trimBlocks   bool // remove the line break after a statement
	lstripBlocks bool // remove the indentation before a statement
	// literalBackslashes is Ansible's rule for expressions in YAML, where YAML has processed the escapes already.
	literalBackslashes bool
}

var (
	anyTagStart    = regexp.MustCompile(`\{[{%#][-+]?`)
	fileSyntax     = syntax{tagStart: anyTagStart, trimBlocks: true}
	variableSyntax = syntax{tagStart: anyTagStart, trimBlocks: true, literalBackslashes: true}
	fieldSyntax    = syntax{tagStart: regexp.MustCompile(`\{\{[-+]?`), literalBackslashes: true}

	rawStart   = regexp.MustCompile(`^\s*raw\s*(-%\}\s*|%\})`)
	rawEnd     = regexp.MustCompile(`\{%([-+]?)\s*endraw\s*([-+]?)%\}`)
	commentEnd = regexp.MustCompile(`([-+]?)#\}`)
)

type pieceKind int

const (
	textPiece pieceKind = iota
	expressionPiece
	statementPiece
)

// A piece is literal text or one tag of a template.
type piece struct {
	kind   pieceKind
	at     Position
	text   string // the literal text, or the tag without its delimiters
	tokens []*tokens.Token
}

// readHeader applies a first line such as "#jinja2: lstrip_blocks: True", and returns the text after it.
func (s *syntax) readHeader(source string) (rest string, found bool) {
	header, found := strings.CutPrefix(source, "#jinja2:")
	if !found {
		return source, false
	}
	header, rest, _ = strings.Cut(header, "\n")
	settings := map[string]*bool{"trim_blocks": &s.trimBlocks, "lstrip_blocks": &s.lstripBlocks}
	for setting := range strings.SplitSeq(header, ",") {
		name, value, _ := strings.Cut(setting, ":")
		target := settings[strings.TrimSpace(name)]
		if target == nil {
			fail("the #jinja2 line can set only trim_blocks and lstrip_blocks, not %s", strings.TrimSpace(name))
		}
		// Ansible reads the value as a Python literal, so even the text "False" turns a setting on.
		*target = strings.TrimSpace(value) != "False"
	}
	return rest, true
}

// scan splits a template into pieces, drops its comments and applies the white space control.
func (r *renderer) scan(start Position, source string, rules syntax) (pieces []piece) {
	offset := 0
	addText := func(end int, sign string, isBlock bool) {
		text := source[offset:end]
		indentation := source[strings.LastIndexByte(source[:end], '\n')+1 : end]
		startsLine := strings.TrimSpace(indentation) == ""
		isStripped := isBlock && rules.lstripBlocks && startsLine
		switch {
		case sign == "-":
			text = strings.TrimRightFunc(text, unicode.IsSpace)
		case sign == "" && isStripped:
			text = strings.TrimSuffix(text, indentation)
		}
		if text != "" {
			pieces = append(pieces, piece{kind: textPiece, at: r.at, text: text})
		}
	}
	skipTo := func(end int, sign string, isBlock bool) {
		rest := source[end:]
		switch {
		case sign == "-":
			rest = strings.TrimLeftFunc(rest, unicode.IsSpace)
		case sign == "" && isBlock && rules.trimBlocks:
			rest = strings.TrimPrefix(rest, "\n")
		}
		offset = len(source) - len(rest)
	}

	for {
		found := rules.tagStart.FindStringIndex(source[offset:])
		if found == nil {
			addText(len(source), "", false)
			return pieces
		}
		tagOffset, insideOffset := offset+found[0], offset+found[1]
		opening, inside := source[tagOffset:tagOffset+2], source[insideOffset:]
		r.at = Position{start.File, start.Line + strings.Count(source[:tagOffset], "\n")}
		addText(tagOffset, source[tagOffset+2:insideOffset], opening != "{{")

		switch {
		case opening == "{#":
			end := commentEnd.FindStringSubmatchIndex(inside)
			if end == nil {
				fail("{# starts a comment that is never closed; put literal text between {%% raw %%} and {%% endraw %%}")
			}
			skipTo(insideOffset+end[1], inside[end[2]:end[3]], true)
		case opening == "{%" && rawStart.MatchString(inside):
			offset = insideOffset + len(rawStart.FindString(inside))
			rest, restOffset := source[offset:], offset
			end := rawEnd.FindStringSubmatchIndex(rest)
			if end == nil {
				fail("{%% raw %%} has no {%% endraw %%}")
			}
			addText(restOffset+end[0], rest[end[2]:end[3]], true)
			skipTo(restOffset+end[1], rest[end[4]:end[5]], true)
		default:
			tag, closing := piece{kind: expressionPiece, at: r.at}, "}}"
			if opening == "{%" {
				tag.kind, closing = statementPiece, "%}"
			}
			var length int
			tag.tokens, length = tokenize(inside, closing, rules.literalBackslashes && opening == "{{")
			tag.text = strings.TrimSpace(inside[:length])
			pieces = append(pieces, tag)
			sign, _, _ := strings.Cut(inside[length:], closing)
			skipTo(insideOffset+length+len(sign)+len(closing), sign, opening == "{%")
		}
	}
}

var (
	stringPattern   = regexp.MustCompile(`(?s)^(?:'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*")`)
	floatPattern    = regexp.MustCompile(`^\d[\d_]*(?:\.\d+(?:[eE][-+]?\d+)?|[eE][-+]?\d+)`)
	integerPattern  = regexp.MustCompile(`^(?:0[xX][0-9a-fA-F]+|0[oO][0-7]+|0[bB][01]+|[1-9][\d_]*|0)`)
	namePattern     = regexp.MustCompile(`^[\pL_][\pL\d_]*`)
	operatorPattern = regexp.MustCompile(`^(?://|\*\*|[=!<>]=|[-+*/%~\[\](){}<>=.:|,])`)
	escapePattern   = regexp.MustCompile(`(?s)\\(?:[0-7]{1,3}|x[0-9a-fA-F]{2}|u[0-9a-fA-F]{4}|U[0-9a-fA-F]{8}|.)`)
)

// tokenTypes has the operators, and the keywords for which gonja's parser expects a type of their own.
var tokenTypes = map[string]tokens.Type{
	"+": tokens.Addition, "-": tokens.Subtraction, "*": tokens.Multiply, "/": tokens.Division,
	"//": tokens.FloorDivision, "%": tokens.Modulo, "**": tokens.Power, "~": tokens.Tilde,
	"==": tokens.Equals, "!=": tokens.Ne, "<": tokens.LowerThan, "<=": tokens.LowerThanOrEqual,
	">": tokens.GreaterThan, ">=": tokens.GreaterThanOrEqual, "=": tokens.Assign,
	"(": tokens.LeftParenthesis, ")": tokens.RightParenthesis, "[": tokens.LeftBracket, "]": tokens.RightBracket,
	"{": tokens.LeftBrace, "}": tokens.RightBrace, ".": tokens.Dot, ":": tokens.Colon, "|": tokens.Pipe, ",": tokens.Comma,
	"and": tokens.And, "or": tokens.Or, "not": tokens.Not, "in": tokens.In, "is": tokens.Is,
}

// newToken returns the token of an operator, a keyword or a name.
func newToken(text string) *tokens.Token {
	if kind, found := tokenTypes[text]; found {
		return &tokens.Token{Type: kind, Val: text}
	}
	return &tokens.Token{Type: tokens.Name, Val: text}
}

// tokenize returns the tokens at the start of text, up to the closing delimiter and its sign, and the
// number of bytes before those. If closing is "", it reads all of text.
func tokenize(text, closing string, literalBackslashes bool) (found []*tokens.Token, length int) {
	depth := 0
	for {
		rest := strings.TrimLeftFunc(text[length:], unicode.IsSpace)
		length = len(text) - len(rest)
		if rest == "" && closing != "" {
			fail("the tag is never closed with %s, or its brackets are not balanced", closing)
		}
		if rest == "" {
			return found, length
		}
		isAtClosing := strings.HasPrefix(rest, closing) || strings.HasPrefix(rest, "-"+closing) || strings.HasPrefix(rest, "+"+closing)
		if closing != "" && depth == 0 && isAtClosing {
			return found, length
		}

		followsDot := len(found) > 0 && found[len(found)-1].Type == tokens.Dot
		token := nextToken(rest, followsDot)
		token.Pos = length
		length += len(token.Val)
		depth += nesting(token)
		if token.Type == tokens.String {
			token.Val = unquote(token.Val, literalBackslashes)
		}
		found = append(found, token)
	}
}

// nextToken returns the token at the start of text. After a dot, a keyword is a name, and "0.1" is two indexes.
func nextToken(text string, followsDot bool) *tokens.Token {
	switch {
	case stringPattern.MatchString(text):
		return &tokens.Token{Type: tokens.String, Val: stringPattern.FindString(text)}
	case floatPattern.MatchString(text) && !followsDot:
		return &tokens.Token{Type: tokens.Float, Val: floatPattern.FindString(text)}
	case integerPattern.MatchString(text):
		return &tokens.Token{Type: tokens.Integer, Val: integerPattern.FindString(text)}
	case namePattern.MatchString(text) && followsDot:
		return &tokens.Token{Type: tokens.Name, Val: namePattern.FindString(text)}
	case namePattern.MatchString(text):
		return newToken(namePattern.FindString(text))
	case !operatorPattern.MatchString(text):
		fail("unexpected %.1q in an expression", text)
	}
	return newToken(operatorPattern.FindString(text))
}

// unquote returns the value of a string literal, in the form that gonja's parser expects: with doubled backslashes.
func unquote(literal string, literalBackslashes bool) string {
	text := literal[1 : len(literal)-1]
	if !literalBackslashes {
		text = escapePattern.ReplaceAllStringFunc(text, unescape)
	}
	return strings.ReplaceAll(text, `\`, `\\`)
}

// unescape returns the meaning of one of Python's escape sequences. An unknown one, such as \d, stands for itself.
func unescape(sequence string) string {
	if code, err := strconv.ParseUint(sequence[1:], 8, 16); err == nil {
		return string(rune(code))
	}
	if character, _, _, err := strconv.UnquoteChar(sequence, sequence[1]); err == nil {
		return string(character)
	}
	if sequence == "\\\n" {
		return ""
	}
	return sequence
}
