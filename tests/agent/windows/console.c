/* Runs the command line in the variable COMMAND in a new classic console. Exits with 0 if the command has enabled
 * escape sequences there, with 1 if it has not, and with 2 after an error. */
#include <stdlib.h>
#include <windows.h>

static DWORD run(const char *program, char *line, DWORD flags)
{
    STARTUPINFOA startup = {sizeof startup};
    PROCESS_INFORMATION child;
    DWORD code = 2;
    if (CreateProcessA(program, line, NULL, NULL, FALSE, flags, NULL, NULL, &startup, &child)) {
        WaitForSingleObject(child.hProcess, INFINITE);
        GetExitCodeProcess(child.hProcess, &code);
    }
    return code;
}

int main(int count, char **arguments)
{
    DWORD mode;
    if (count == 1)
        return run(arguments[0], "console inside", CREATE_NO_WINDOW);
    if (run(NULL, getenv("COMMAND"), 0) != 0 || !GetConsoleMode(GetStdHandle(STD_OUTPUT_HANDLE), &mode))
        return 2;
    return mode & ENABLE_VIRTUAL_TERMINAL_PROCESSING ? 0 : 1;
}
