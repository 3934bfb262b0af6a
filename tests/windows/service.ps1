# Tests the service on real Windows, where permissions, owners and the service manager differ from wine's.
# It installs Fyrd and leaves files behind, so run it only on a disposable host, as an administrator.
param([Parameter(Mandatory)] [string] $Binary)
$ErrorActionPreference = 'Stop'

# Windows PowerShell ignores the exit codes of programs.
function Invoke-Checked([scriptblock] $Command) {
    & $Command
    if ($LASTEXITCODE -ne 0) { throw "exit code ${LASTEXITCODE}: $Command" }
}

function Assert-Refused([string] $What, [scriptblock] $Command) {
    & $Command
    if ($LASTEXITCODE -eq 0) { throw $What }
}

function Assert-HandlerRuns([string] $Name) {
    Invoke-Checked { & $fyrd event $Name }
    $file = "$directory\$Name.txt"
    Wait-Until "a handler has run as SYSTEM for the event $Name" {
        (Test-Path $file) -and (Get-Content $file -ErrorAction SilentlyContinue) -match 'system'
    }
}

function Assert-NoPermissionWarning {
    Set-Location $directory
    # PowerShell splits this flag.
    $findings = Invoke-Checked { & $fyrd validate -config-dir=..\Fyrd }
    if ($findings -match 'can be changed by|every user') { throw "$findings" }
}

function Get-AgentService {
    Get-CimInstance Win32_Service -Filter "Name='fyrd'"
}

function Wait-Until([string] $What, [scriptblock] $Condition) {
    $deadline = (Get-Date).AddSeconds(60)
    while (-not (& $Condition)) {
        if ((Get-Date) -gt $deadline) { throw "timed out waiting until $What" }
        Start-Sleep -Milliseconds 200
    }
}

# This directory inherits from ProgramData, where every user can add files.
$directory = (New-Item -ItemType Directory "$env:ProgramData\Fyrd").FullName
$fyrd = (Copy-Item $Binary (New-Item -ItemType Directory "$env:ProgramFiles\Fyrd") -PassThru).FullName
Invoke-Checked { & $fyrd service install }
if ((Get-Acl $directory).Access.IdentityReference -contains 'BUILTIN\Users') { throw 'users can still read the directory' }

# The recipe of docs/windows.md#configure.
Invoke-Checked { & $fyrd keygen -out=C:\ProgramData\Fyrd\keyring }
Invoke-Checked { icacls C:\ProgramData\Fyrd\keyring /reset }
$key = Get-Content "$directory\keyring"
@{
    keyring_file   = "$directory\keyring"
    snapshot_path  = 'snapshot'
    log_file       = 'agent.log'
    event_handlers = @('user=whoami>%SERF_USER_EVENT%.txt')
} | ConvertTo-Json | Out-File -Encoding Unicode "$directory\agent.json"
$token = Get-Content "$directory\00-rpc.json"
$token | Out-File -Encoding Unicode "$directory\00-rpc.json"

# A rotation replaces the keyring file, so the permissions that the recipe leaves are checked first.
Assert-NoPermissionWarning
Invoke-Checked { net start fyrd }
Assert-HandlerRuns first
Invoke-Checked { & $fyrd keys rotate }
$rotated = @(Get-Content -Raw "$directory\keyring" | ConvertFrom-Json)[0]
if ($rotated -ceq $key) { throw 'the keyring file has the old key' }
Invoke-Checked { net stop fyrd }

Assert-NoPermissionWarning
$stray = (Copy-Item $Binary $env:USERPROFILE -PassThru).FullName
$findings = Invoke-Checked { & $stray validate "-config-dir=$directory" }
if (-not ($findings -match 'can be changed by')) { throw "a binary in a user's directory causes no warning: $findings" }

Invoke-Checked { net start fyrd }
$keys = Invoke-Checked { & $fyrd keys list -print }
if (-not "$keys".Contains("$rotated")) { throw 'the restart has lost the new key' }
Assert-HandlerRuns second
Assert-Refused 'RPC needs no token' { & $fyrd members '-rpc-addr=127.0.0.1:7373' }
Assert-Refused 'a second agent got the gossip port' { & $fyrd agent -node=second '-rpc-addr=127.0.0.1:7374' }
Invoke-Checked { & $fyrd members '-rpc-addr=0.0.0.0:7373' "-rpc-auth=$(("$token" | ConvertFrom-Json).rpc_auth)" }

$crashed = (Get-AgentService).ProcessId
Stop-Process -Id $crashed -Force
Wait-Until 'Windows has restarted the crashed service' {
    $service = Get-AgentService
    $service.State -eq 'Running' -and $service.ProcessId -ne $crashed
}
Assert-HandlerRuns third

$process = Get-Process -Id (Get-AgentService).ProcessId
Invoke-Checked { net stop fyrd }
$process.WaitForExit()
$scanner = [IO.File]::Open("$directory\agent.log", 'Open', 'Read', 'None')
Invoke-Checked { sc.exe start fyrd }
Wait-Until 'the event log says why the service waits' {
    (Get-WinEvent -ProviderName Fyrd -MaxEvents 20).Properties.Value -match 'Waiting up to .* for the log file'
}
$scanner.Close()
Wait-Until 'the service runs' { (Get-AgentService).State -eq 'Running' }

Invoke-Checked { net stop fyrd }
Set-Content "$directory\broken.json" '{'
Assert-Refused 'the service has started with an invalid configuration' { net start fyrd }
Remove-Item "$directory\broken.json"
Wait-Until 'Windows has retried the failed start' { (Get-AgentService).State -eq 'Running' }
Invoke-Checked { & $fyrd service uninstall }
