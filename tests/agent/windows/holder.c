/* Opens its arguments without sharing, prints a byte, and exits at the end of its input. */
#include <stdio.h>
#include <windows.h>

int main(int count, char **paths)
{
    for (int i = 1; i < count; i++) {
        int tries = 0;
        /* The agent may be reading the file. */
        while (CreateFileA(paths[i], GENERIC_READ, 0, NULL, OPEN_EXISTING, 0, NULL) == INVALID_HANDLE_VALUE) {
            if (++tries == 1000)
                return 1;
            Sleep(20);
        }
    }
    putchar('.');
    fflush(stdout);
    getchar();
}
