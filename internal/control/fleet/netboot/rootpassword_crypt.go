package netboot

import (
	"crypto/sha512"
	"regexp"

	"github.com/go-crypt/x/crypt"
)

// cryptHashPattern is what we keep of a root password: SHA-512 crypt(3), of letters
// that a boot loader, a shell and sed take as they are.
var cryptHashPattern = regexp.MustCompile(`^\$6\$[./0-9A-Za-z]{1,16}\$[./0-9A-Za-z]{86}$`)

const (
	cryptAlphabet = "./0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz"
	// cryptRounds is the default, which a hash need not spell: SmartOS cuts a
	// boot property at its second equal sign, so there is no rounds=N.
	cryptRounds = 5000
)

// sha512Crypt returns the SHA-512 crypt(3) hash of password. The salt is at most
// 16 characters of cryptLetters.
func sha512Crypt(password, salt string) string {
	return "$6$" + salt + "$" + string(crypt.KeySHACrypt(sha512.New, []byte(password), []byte(salt), cryptRounds))
}
