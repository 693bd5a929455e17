package netboot

import (
	"crypto/sha512"
	"regexp"

	"github.com/go-crypt/x/crypt"
)

// cryptHashPattern matches a stored root password: a SHA-512 crypt(3) hash whose
// characters need no quoting in a boot loader, a shell or sed.
var cryptHashPattern = regexp.MustCompile(`^\$6\$[./0-9A-Za-z]{1,16}\$[./0-9A-Za-z]{86}$`)

const (
	cryptAlphabet = "./0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz"
	// cryptRounds is the default, so the hash can omit rounds=N. SmartOS truncates a
	// boot property at its second equals sign.
	cryptRounds = 5000
)

// sha512Crypt returns the SHA-512 crypt(3) hash of password. The salt is at most 16
// characters of cryptAlphabet.
func sha512Crypt(password, salt string) string {
	return "$6$" + salt + "$" + string(crypt.KeySHACrypt(sha512.New, []byte(password), []byte(salt), cryptRounds))
}
