/* Keeps opening all files below the working directory, in turn shared and exclusively. Prints a byte when it has
 * opened files in both ways, and exits at the end of its input. */
#include <stdio.h>
#include <windows.h>

static HANDLE files[256];
static int count;

static void open_all(const char *directory, DWORD sharing)
{
    char path[1024];
    WIN32_FIND_DATAA entry;
    snprintf(path, sizeof path, "%s\\*", directory);
    HANDLE search = FindFirstFileA(path, &entry);
    if (search == INVALID_HANDLE_VALUE)
        return;
    do {
        snprintf(path, sizeof path, "%s\\%s", directory, entry.cFileName);
        if (entry.dwFileAttributes & FILE_ATTRIBUTE_DIRECTORY) {
            if (entry.cFileName[0] != '.')
                open_all(path, sharing);
        } else if (count < ARRAYSIZE(files)) {
            files[count] = CreateFileA(path, GENERIC_READ, sharing, NULL, OPEN_EXISTING, 0, NULL);
            if (files[count] != INVALID_HANDLE_VALUE)
                count++;
        }
    } while (FindNextFileA(search, &entry));
    FindClose(search);
}

static void hold_all(DWORD sharing)
{
    open_all(".", sharing);
    if (count == 0)
        exit(1);
    Sleep(150);
    while (count > 0)
        CloseHandle(files[--count]);
    Sleep(100);
}

static DWORD WINAPI exit_at_end_of_input(void *unused)
{
    getchar();
    ExitProcess(0);
}

int main(void)
{
    CreateThread(NULL, 0, exit_at_end_of_input, NULL, 0, NULL);
    for (int round = 0;; round++) {
        hold_all(FILE_SHARE_READ | FILE_SHARE_WRITE);
        hold_all(0);
        if (round == 0) {
            putchar('.');
            fflush(stdout);
        }
    }
}
