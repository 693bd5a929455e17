package bootcmd

var PrintBootExplanation = printBootExplanation
